// Puts the simulated device into the empty CUDA slots of torch's CPU build, and exports what runtime.py calls.

#include <ATen/detail/CUDAHooksInterface.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/library.h>

#include "kernels.h"

using namespace simulated;

namespace at {
struct CUDAHooks : CUDAHooksInterface {
  CUDAHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex index) const override { return driver.contexts >> index & 1; }
  DeviceIndex deviceCount() const override { return driver.devices; }
  DeviceIndex getCurrentDevice() const override { return simulated::current_device; }
  Allocator* getCUDADeviceAllocator() const override { return &device_allocator; }
  Allocator* getPinnedMemoryAllocator() const override { return &locked_allocator; }
  const Generator& getDefaultGenerator(DeviceIndex index) const override {
    return default_generator(index_of({kCUDA, index}));
  }
  Generator getNewGenerator(DeviceIndex index) const override {
    return make_generator<DeviceGenerator>(index_of({kCUDA, index}));
  }
  bool isPinnedPtr(const void* address) const override { return locked_range(address) != nullptr; }
};
REGISTER_CUDA_HOOKS(CUDAHooks);
}  // namespace at

namespace c10d {
// DDP needs one for its device, only for its statistics.
struct SimulatedTimer : Timer {
  explicit SimulatedTimer(c10::Device) {}
  std::optional<int64_t> measureDifference(Event, Event) override { return std::nullopt; }
};
C10_REGISTER_TYPED_CLASS(TimerRegistry, c10::kCUDA, SimulatedTimer);
}  // namespace c10d

C10_REGISTER_GUARD_IMPL(CUDA, Guard);

TORCH_LIBRARY(simulated, m) {
  c10::SetAllocator(c10::kCUDA, &device_allocator);
  at::setHostAllocator(c10::kCUDA, &locked_allocator);
  m.def("resize_storage", resize_storage);
  m.def("default_generator", [](int64_t index) { return default_generator(index); });
}

TORCH_LIBRARY_IMPL(_, CUDA, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&fallback>()); }

TORCH_LIBRARY_IMPL(aten, CUDA, m) {
  m.impl("empty.memory_format", simulated::empty);
  m.impl("empty_strided", simulated::empty_strided);
  m.impl("resize_", simulated::resize_tensor);
  m.impl("copy_", simulated::copy);
  m.impl("record_stream", simulated::record_stream);
}

// CUDA's error numbers.
constexpr int kAlreadyRegistered = 712, kNotRegistered = 713;

extern "C" {
Counters* simulated_counters() { return &counters; }

void simulated_start(int devices, int64_t capacity, const char* report_file) {
  driver.devices = devices, counters.capacity = capacity, driver.report_file = report_file;
}

void simulated_make_context(int index) { make_context(index); }

void simulated_hide(int change) { hidden += change; }

int simulated_host_register(char* address, size_t size) {
  Lock lock(driver.mutex);
  make_context(current_device);
  if (locked_range(address, size)) return kAlreadyRegistered;
  locked_ranges[address] = std::make_shared<Block>(address, size);
  return 0;
}

int simulated_host_unregister(const char* address) {
  Lock lock(driver.mutex);
  make_context(current_device);
  auto range = locked_ranges.extract(address);
  if (!range) return kNotRegistered;
  // The caller may unmap the memory next.
  for (const Use& use : range.mapped()->uses) run_until(*use.queue, use.number);
  return 0;
}
}
