// Generators of random numbers. As CUDA's, each is a seed and an offset, which an operation reads at its launch.

#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>

#include "streams.h"

namespace simulated {
struct DeviceGenerator final : c10::GeneratorImpl {
  struct {
    uint64_t seed = c10::default_rng_seed_val, offset = 0;
  } state;

  explicit DeviceGenerator(DeviceIndex index)
      : GeneratorImpl(Device(c10::kCUDA, index), c10::DispatchKeySet(c10::DispatchKey::CUDA)) {}
  static c10::DeviceType device_type() { return c10::kCUDA; }

  // Returns the generator for one of the CPU's kernels, which uses only 32 bits of a seed.
  at::Generator next() {
    Lock lock(driver.mutex);
    std::string_view bytes(reinterpret_cast<const char*>(&state), sizeof state);
    at::Generator drawn = at::detail::createCPUGenerator(std::hash<std::string_view>()(bytes));
    state.offset += 4;
    return drawn;
  }

  void set_current_seed(uint64_t seed) override { state = {seed, 0}; }
  uint64_t current_seed() const override { return state.seed; }
  uint64_t seed() override { return set_current_seed(c10::detail::getNonDeterministicRandom()), state.seed; }
  void set_offset(uint64_t offset) override { state.offset = offset; }
  uint64_t get_offset() const override { return state.offset; }
  void set_state(const c10::TensorImpl& bytes) override {
    at::detail::check_rng_state(bytes);
    TORCH_CHECK(bytes.numel() == sizeof state, "RNG state is wrong size");
    memcpy(&state, bytes.data(), sizeof state);
  }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    at::TensorBase bytes = at::detail::empty_cpu({sizeof state}, at::kByte);
    memcpy(bytes.mutable_data_ptr(), &state, sizeof state);
    return bytes.getIntrusivePtr();
  }
  GeneratorImpl* clone_impl() const override {
    auto* clone = new DeviceGenerator(device().index());
    clone->state = state;
    return clone;
  }
};

inline const at::Generator& default_generator(DeviceIndex index) {
  static auto* generators = new at::Generator[kMostDevices];
  Lock lock(driver.mutex);
  if (!generators[index].defined()) generators[index] = at::make_generator<DeviceGenerator>(index);
  return generators[index];
}
}  // namespace simulated
