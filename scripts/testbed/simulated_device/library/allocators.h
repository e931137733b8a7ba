// Device memory and page-locked host memory.
//
// A device address is a host address with a high bit set, so the host crashes if it reads one.

#pragma once

#include <ATen/core/CachingHostAllocator.h>
#include <c10/core/impl/alloc_cpu.h>

#include "streams.h"

namespace simulated {
constexpr uintptr_t kDeviceBit = uintptr_t{1} << 60;
// torch's caching allocator rounds each size up to a multiple of this.
constexpr int64_t kGranule = 512;

// An allocation, or a page-locked range. Queued jobs share it, so its memory outlives them.
struct Block {
  char* start;
  size_t size;
  bool owned;
  std::vector<Use> uses;
  // For device memory: the stream that it was allocated on, and those that record_stream has named.
  Queue* home = nullptr;
  std::set<Queue*> recorded;
  int64_t counted = 0;

  Block(char* start, size_t size) : start(start), size(size), owned(false) {}
  // New memory holds NaN.
  explicit Block(size_t size) : start(static_cast<char*>(c10::alloc_cpu(size))), size(size), owned(true) {
    memset(start, 0xff, size);
  }
  ~Block() {
    if (owned) c10::free_cpu(start);
  }
};
using SharedBlock = std::shared_ptr<Block>;

// In bytes, but for the last. runtime.py has the same fields.
struct Counters {
  int64_t capacity, allocated, peak_allocated, reserved, peak_reserved;
  int64_t to_device_pageable, to_device_locked, to_host_pageable, to_host_locked;
  int64_t refusals;
};
inline Counters counters;

inline SharedBlock& block_at(void* context) { return *static_cast<SharedBlock*>(context); }

inline struct DeviceAllocator : at::Allocator {
  // torch gives freed memory to the next allocation on the same stream, without waiting for the old uses. So a new
  // block inherits them. This has the last such use by each stream, for each home stream.
  std::map<Queue*, std::map<Queue*, Use>> freed;

  at::DataPtr allocate(size_t size) override;
  void copy_data(void*, const void*, size_t) const override { TORCH_CHECK(false, "not simulated"); }

  void release(const Block& block) {
    Lock lock(driver.mutex);
    counters.allocated -= block.counted;
    for (const Use& use : block.uses) {
      if (use.queue != block.home && block.recorded.contains(use.queue)) continue;
      Use& last = freed[block.home][use.queue];
      if (use.number > last.number) last = use;
    }
  }
}& device_allocator = *new DeviceAllocator;

inline at::DataPtr DeviceAllocator::allocate(size_t size) {
  Device device(c10::kCUDA, current_device);
  if (size == 0) return {nullptr, device};
  Lock lock(driver.mutex);
  make_context(current_device);
  int64_t counted = hidden ? 0 : (size + kGranule - 1) / kGranule * kGranule;
  bool fits = counters.allocated + counted <= counters.capacity;
  counters.refusals += !fits;
  TORCH_CHECK_WITH(OutOfMemoryError, fits, "CUDA out of memory. Tried to allocate ", size, " bytes. GPU ",
                   int(current_device), " has a total capacity of ", counters.capacity, " bytes of which ",
                   counters.capacity - counters.allocated, " bytes is free.");
  counters.allocated += counted;
  counters.peak_allocated = std::max(counters.peak_allocated, counters.allocated);
  counters.reserved = std::max(counters.reserved, counters.allocated);
  counters.peak_reserved = std::max(counters.peak_reserved, counters.reserved);

  auto block = std::make_shared<Block>(size);
  block->counted = counted;
  block->home = &current_queue(current_device);
  for (auto& [queue, use] : freed[block->home]) {
    if (use.is_over()) continue;
    std::string name = use.name.starts_with("freed") ? use.name : "freed memory's last use, " + use.name + ",";
    block->uses.push_back({name, block->start, block->start + size, true, queue, use.number});
  }
  auto deleter = [](void* context) {
    device_allocator.release(*block_at(context));
    delete &block_at(context);
  };
  return {block->start + kDeviceBit, new SharedBlock(block), deleter, device};
}

inline auto& locked_ranges = *new std::map<const char*, SharedBlock>;

// Returns a page-locked range that overlaps the given one, or null.
inline SharedBlock locked_range(const void* address, size_t size = 1) {
  Lock lock(driver.mutex);
  auto after = locked_ranges.lower_bound(static_cast<const char*>(address) + size);
  if (after == locked_ranges.begin()) return nullptr;
  const SharedBlock& block = std::prev(after)->second;
  return address < block->start + block->size ? block : nullptr;
}

// torch's allocator of page-locked memory borrows any existing context, so this makes none.
inline struct LockedAllocator : at::HostAllocator {
  at::DataPtr allocate(size_t size) override {
    auto block = std::make_shared<Block>(std::max<size_t>(size, 1));
    Lock lock(driver.mutex);
    locked_ranges[block->start] = block;
    auto deleter = [](void* start) {
      Lock lock(driver.mutex);
      locked_ranges.erase(static_cast<char*>(start));
    };
    return {block->start, block->start, deleter, Device(c10::kCPU)};
  }
  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
  bool record_event(void*, void*, Stream) override { return true; }
  void empty_cache() override {}
  at::HostStats get_stats() override { return {}; }
  void reset_accumulated_stats() override {}
  void reset_peak_stats() override {}
}& locked_allocator = *new LockedAllocator;
}  // namespace simulated
