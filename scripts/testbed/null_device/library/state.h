// What all parts of the library share: the counts, the kinds of memory, and each thread's current device.
#pragma once

#include <sys/mman.h>

#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <string>

#define EXPORT extern "C" __attribute__((visibility("default")))

constexpr int kDevices = 8;
constexpr size_t kPage = 2 << 20;

enum class Memory { pageable, locked, device };

struct Range {
  size_t size;
  Memory kind;
};

struct State {
  std::mutex mutex;
  std::map<std::string, long> counts;
  std::map<const char*, Range> ranges;
  std::atomic<bool> has_context[kDevices] = {};
  std::atomic<uintptr_t> last_handle = 0x1000;
};

// It is never destroyed, because torch's own destructors still call the runtime.
inline State& state() {
  static State* state = new State;
  return *state;
}

inline thread_local int current_device = 0;

inline void count(const std::string& name, long amount = 1) {
  std::lock_guard lock(state().mutex);
  state().counts[name] += amount;
}

inline int launch() {
  count("launches");
  return 0;
}

// Streams, events and modules are only numbers.
template <class Handle>
int make_handle(Handle* handle) {
  *handle = (Handle)(state().last_handle += 16);
  return 0;
}

inline void add_range(const void* start, size_t size, Memory kind) {
  std::lock_guard lock(state().mutex);
  state().ranges[static_cast<const char*>(start)] = {size, kind};
}

inline void remove_range(const void* start) {
  std::lock_guard lock(state().mutex);
  state().ranges.erase(static_cast<const char*>(start));
}

inline Memory kind_of(const void* pointer) {
  auto address = static_cast<const char*>(pointer);
  std::lock_guard lock(state().mutex);
  auto range = state().ranges.upper_bound(address);
  if (range == state().ranges.begin()) return Memory::pageable;
  --range;
  return address < range->first + range->second.size ? range->second.kind : Memory::pageable;
}

// Returns addresses that nothing may touch yet. They are never given back: a process has enough of them.
inline char* reserve(size_t size, Memory kind) {
  auto start = static_cast<char*>(mmap(nullptr, size + kPage, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));
  start += -reinterpret_cast<uintptr_t>(start) % kPage;
  add_range(start, size, kind);
  return start;
}
