// The device's operators: the CPU's kernels, applied to host views of the device's memory.

#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/ExpandUtils.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/DeviceGuard.h>

#include "allocators.h"
#include "generators.h"

namespace simulated {
using at::Tensor;
using c10::IValue;

inline const c10::DispatchKeySet kCpuKeys(c10::DispatchKey::CPU), kCudaKeys(c10::DispatchKey::CUDA);

// CUDA has these only for floating-point numbers.
inline const std::set<std::string> kMatrixProducts = {
    "aten::mm", "aten::addmm", "aten::bmm", "aten::baddbmm", "aten::addmv", "aten::dot"};

inline SharedBlock block_of(const Tensor& tensor) { return block_at(tensor.storage().data_ptr().get_context()); }

// One operation, with the memory that it uses.
struct Launch {
  std::string name;
  std::vector<std::pair<SharedBlock, Use>> uses;

  // Returns a host tensor on the same memory. It owns no Python object, as a job runs under the driver's lock.
  Tensor view(const Tensor& tensor, bool writes) {
    if (!tensor.numel()) return at::detail::empty_strided_cpu(tensor.sizes(), tensor.strides(), tensor.scalar_type());
    size_t size = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize());
    size_t offset = tensor.storage_offset() * tensor.itemsize();
    TORCH_CHECK(offset + size <= tensor.storage().nbytes(), "CUDA error: ", name, " uses freed memory");
    char* first = static_cast<char*>(tensor.storage().data_ptr().get()) + offset - (tensor.is_cuda() ? kDeviceBit : 0);
    SharedBlock block = tensor.is_cuda() ? block_of(tensor) : locked_range(first);
    if (block) {
      TORCH_CHECK(first + size <= block->start + block->size,
                  "CUDA error: invalid argument: ", name, " leaves a page-locked range");
      uses.push_back({block, {name, first, first + size, writes}});
    }
    Tensor host = at::from_blob(first, tensor.sizes(), tensor.strides(), [block](void*) {}, tensor.scalar_type());
    host._set_conj(tensor.is_conj());
    host._set_neg(tensor.is_neg());
    return host;
  }

  void submit_to(Queue& queue, std::function<void()> run) {
    Lock lock(driver.mutex);
    submit(queue, std::move(run));
    for (auto& [block, use] : uses) add_use(block->uses, queue, std::move(use));
    uses.clear();
  }
};

inline Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<at::ScalarType> dtype,
                            std::optional<at::Layout>, std::optional<Device> device, std::optional<bool>) {
  c10::OptionalDeviceGuard guard(device);
  at::globalContext().lazyInitDevice(c10::kCUDA);
  return at::detail::empty_strided_generic(size, stride, &device_allocator, kCudaKeys, c10::dtype_or_default(dtype));
}

inline Tensor empty(c10::IntArrayRef size, std::optional<at::ScalarType> dtype, std::optional<at::Layout>,
                    std::optional<Device> device, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  c10::OptionalDeviceGuard guard(device);
  // As on CUDA. Before this, is_pinned is false for every tensor.
  at::globalContext().lazyInitDevice(c10::kCUDA);
  return at::detail::empty_generic(size, &device_allocator, kCudaKeys, c10::dtype_or_default(dtype), format);
}

inline void resize_storage(const Tensor& tensor, int64_t size) {
  c10::DeviceGuard guard(tensor.device());
  const auto& storage = tensor.storage();
  at::DataPtr fresh = device_allocator.allocate(size);
  if (size_t kept = std::min<size_t>(size, storage.nbytes())) {
    SharedBlock to = block_at(fresh.get_context()), from = block_of(tensor);
    Launch launch{"a resize"};
    launch.uses = {{to, {launch.name, to->start, to->start + kept, true}},
                   {from, {launch.name, from->start, from->start + kept, false}}};
    launch.submit_to(current_queue(current_device), [=] { memcpy(to->start, from->start, kept); });
  }
  storage.set_data_ptr_noswap(std::move(fresh));
  storage.set_nbytes(size);
}

inline const Tensor& resize_tensor(const Tensor& self, c10::IntArrayRef size, std::optional<at::MemoryFormat>) {
  if (self.sizes() == size) return self;
  self.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  size_t needed = (self.storage_offset() + self.numel()) * self.itemsize();
  if (needed > self.storage().nbytes()) resize_storage(self, needed);
  return self;
}

inline void record_stream(Tensor& self, Stream stream) {
  Lock lock(driver.mutex);
  if (self.storage().nbytes()) block_of(self)->recorded.insert(&queue_of(stream));
}

inline Tensor& copy(Tensor& self, const Tensor& source, bool non_blocking) {
  if (self.is_meta() || !self.numel()) return self;
  TORCH_CHECK_NOT_IMPLEMENTED(!source.is_meta(), "Cannot copy out of meta tensor; no data!");
  TORCH_CHECK(at::is_expandable_to(source.sizes(), self.sizes()), "The size of tensor a ", self.sizes(),
              " must match the size of tensor b ", source.sizes());
  Launch launch{self.is_cpu() ? "a copy to the host" : source.is_cpu() ? "a copy to the device" : "a copy"};
  Tensor to = launch.view(self, true), from = launch.view(source, false);
  Queue& queue = current_queue((self.is_cuda() ? self : source).device().index());
  Lock lock(driver.mutex);
  launch.submit_to(queue, [=] { to.copy_(from); });
  if (self.is_cuda() && source.is_cuda()) return self;

  bool locked = locked_range((self.is_cpu() ? to : from).const_data_ptr()) != nullptr;
  int64_t& count = self.is_cpu() ? (locked ? counters.to_host_locked : counters.to_host_pageable)
                                 : (locked ? counters.to_device_locked : counters.to_device_pageable);
  if (!hidden) count += self.nbytes();
  if (!non_blocking || (!locked && self.is_cpu())) await(queue.clock);
  // CUDA stages a pageable source before it returns, which says nothing about the stream.
  else if (!locked) run_until(queue.clock);
  return self;
}

// Applies a function to each tensor in an operator's argument or result.
inline IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return value.toTensor().defined() ? change(value.toTensor()) : value;
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); ++i) list.set(i, map_tensors(list.get(i), change));
  return list;
}

// An operator's arguments, translated for its CPU kernel.
struct HostCall {
  Launch launch;
  std::optional<Device> device;
  torch::jit::Stack arguments, written;
  // Empty outputs, which the kernel resizes, with their stand-ins.
  std::vector<std::pair<Tensor, Tensor>> unsized;

  void add(const c10::Argument& argument, const IValue& value) {
    bool writes = argument.alias_info() && argument.alias_info()->isWrite();
    if (writes) written.push_back(value);
    if (value.isDevice()) device = value.toDevice();
    if (argument.name() == "generator") {
      DeviceIndex index = device ? index_of(*device) : current_device;
      at::Generator given = value.isNone() ? default_generator(index) : value.toGenerator();
      return arguments.push_back(at::check_generator<DeviceGenerator>(given)->next());
    }
    auto translate = [&](const Tensor& tensor) {
      return tensor.is_cuda() ? view(tensor, writes) : read_now(tensor, argument.name(), writes);
    };
    arguments.push_back(value.isDevice() ? Device(c10::kCPU) : map_tensors(value, translate));
  }

  Tensor view(const Tensor& tensor, bool writes) {
    TORCH_CHECK(!device || index_of(*device) == tensor.device().index(),
                "Expected all tensors to be on the same device, but ", launch.name, " got two");
    bool integral = c10::isIntegralType(tensor.scalar_type(), true);
    TORCH_CHECK_NOT_IMPLEMENTED(!integral || !kMatrixProducts.contains(launch.name),
                                launch.name, " is not implemented on CUDA for ", tensor.scalar_type());
    device = tensor.device();
    Tensor host = launch.view(tensor, writes);
    if (writes && !tensor.numel()) unsized.emplace_back(tensor, host);
    return host;
  }

  // CUDA reads a host scalar, or host indices, at the launch.
  Tensor read_now(const Tensor& tensor, const std::string& name, bool writes) {
    TORCH_CHECK(!writes && (tensor.dim() == 0 || name == "indices"),
                "Expected all tensors to be on the same device, but ", launch.name, " got ", name, " on the host");
    Tensor kept = Launch().view(tensor, false).clone();
    kept.unsafeGetTensorImpl()->set_wrapped_number(tensor.unsafeGetTensorImpl()->is_wrapped_number());
    return kept;
  }
};

// Runs a call whose results have no memory yet. Their shapes are unknown, so its stream must catch up now.
inline void run_now(const c10::OperatorHandle& op, HostCall& call, Queue& queue, torch::jit::Stack& stack) {
  auto results = std::make_shared<torch::jit::Stack>(std::move(call.arguments));
  {
    Lock lock(driver.mutex);
    call.launch.submit_to(queue, [op, results] { op.redispatchBoxed(kCpuKeys, results.get()); });
    // CUDA waits too if the host needs a value or a shape. Indexing does so only for a mask.
    bool host_waits = op.hasTag(at::Tag::data_dependent_output) ||
                      (op.hasTag(at::Tag::dynamic_output_shape) && call.launch.name != "aten::index");
    host_waits ? await(queue.clock) : run_until(queue.clock);
  }
  auto upload = [&](const Tensor& to, const Tensor& from) {
    Tensor host = call.launch.view(to, true);
    call.launch.submit_to(queue, [=] { host.copy_(from); });
    return to;
  };
  auto to_device = [&](const Tensor& result) {
    Tensor dense = result.is_non_overlapping_and_dense() ? result : result.contiguous();
    return upload(empty_strided(dense.sizes(), dense.strides(), dense.scalar_type(), {}, call.device, {}), dense);
  };
  for (auto& [tensor, host] : call.unsized) upload(resize_tensor(tensor, host.sizes(), {}), host);
  for (size_t i = 0; i < results->size(); ++i)
    stack.push_back(op.schema().returns()[i].alias_info() ? call.written[i] : map_tensors((*results)[i], to_device));
}

// CUDA sums the terms of a matrix product in float32. For bfloat16 that is also many times as fast on most CPUs.
inline void multiply_in_float32(const c10::OperatorHandle& op, const torch::jit::Stack& arguments) {
  torch::jit::Stack wide;
  const Tensor& out = arguments.back().toTensor();
  for (const IValue& argument : arguments)
    wide.push_back(map_tensors(argument, [](const Tensor& tensor) { return tensor.to(at::kFloat); }));
  op.redispatchBoxed(kCpuKeys, &wide);
  out.copy_(wide[0].toTensor());
}

// CUDA multiplies by the reciprocal of a divisor on the host, which rounds differently.
inline void divide_by_product(const torch::jit::Stack& arguments) {
  arguments.back().toTensor().copy_(arguments[0].toTensor().mul(1 / arguments[1].toTensor().item().toDouble()));
}

inline void fallback(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  const auto& schema = op.schema();
  const auto& returns = schema.returns();
  const auto* alias = returns.empty() ? nullptr : returns[0].alias_info();
  // These never touch the data.
  if ((alias && !alias->isWrite()) || schema.name() == "aten::set_" || schema.name() == "aten::is_set_to")
    return op.redispatchBoxed(kCpuKeys, stack);

  HostCall call{{schema.name()}};
  size_t count = schema.arguments().size();
  // They stay alive until the results are allocated, as in a real kernel.
  torch::jit::Stack given = torch::jit::pop(*stack, count);
  for (size_t i = 0; i < count; ++i) call.add(schema.arguments()[i], given[i]);
  Queue& queue = current_queue(index_of(*call.device));
  bool in_place = !call.written.empty() && (returns.empty() || (alias && returns.size() == call.written.size()));
  if (!in_place || !call.unsized.empty()) return run_now(op, call, queue, *stack);
  bool widens = kMatrixProducts.contains(schema.name()) && schema.overload_name() == "out" &&
                given.back().toTensor().scalar_type() == at::kBFloat16;
  bool inverts = schema.name() == "aten::div" && schema.overload_name() == "out" && given[1].toTensor().is_cpu() &&
                 given[0].toTensor().is_floating_point();
  call.launch.submit_to(queue, [op, widens, inverts, arguments = call.arguments]() mutable {
    if (inverts) return divide_by_product(arguments);
    widens ? multiply_in_float32(op, arguments) : op.redispatchBoxed(kCpuKeys, &arguments);
  });
  if (!returns.empty()) stack->insert(stack->end(), call.written.begin(), call.written.end());
}
}  // namespace simulated
