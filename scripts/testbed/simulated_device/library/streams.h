// Streams, events and contexts, and the detection of races.
//
// An operation is only queued on its stream, and runs when something waits for it. So a missing wait gives a wrong
// result. Apart from that, vector clocks track which operations the program has ordered, by events or by waits on the
// host. Two conflicting uses of memory without such an order are a race, in whichever order they happened to run.

#pragma once

#include <ATen/core/LegacyTypeDispatch.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/core/impl/PythonDispatcherTLS.h>
#include <unistd.h>

#include <chrono>
#include <deque>
#include <fstream>
#include <iostream>
#include <map>
#include <mutex>
#include <set>

namespace simulated {
using c10::Device;
using c10::DeviceIndex;
using c10::Stream;
using Lock = std::lock_guard<std::recursive_mutex>;

constexpr int kMostDevices = 16, kPooledStreams = 32;
constexpr size_t kQueueLength = 1024;

struct Queue;
// For each stream, the number of its last job that is known to come before.
using Clock = std::map<Queue*, uint64_t>;

struct Job {
  uint64_t number;
  std::function<void()> run;
};

// A stream.
struct Queue {
  std::deque<Job> jobs;
  Clock clock;
  // The program has waited, on the host, for the jobs up to this number.
  uint64_t awaited = 0;
};

// A job's use of a range of memory.
struct Use {
  std::string name;
  const char *begin, *end;
  bool writes;
  Queue* queue = nullptr;
  uint64_t number = 0;

  bool is_over() const { return number <= queue->awaited; }
};

struct Event {
  Clock clock;
  std::chrono::steady_clock::time_point recorded;
};

// Never destroyed: threads may still run when the process exits.
inline struct Driver {
  // No thread that holds it may wait for Python's lock.
  std::recursive_mutex mutex;
  Queue queues[kMostDevices][kPooledStreams + 1];
  uint64_t jobs = 0, streams = 0;
  std::atomic<int> devices = 1, contexts = 0;
  std::string report_file;
  std::set<std::string> reported;
}& driver = *new Driver;

inline thread_local DeviceIndex current_device = 0;
inline thread_local c10::StreamId current_streams[kMostDevices] = {};
// Above 0 while the simulation does what hardware would not. Its waits then order nothing, and its copies and
// allocations are not counted.
inline thread_local int hidden = 0;

inline void report(const std::string& text) {
  Lock lock(driver.mutex);
  if (!driver.reported.insert(text).second) return;
  std::string line = c10::str("simulated device, pid ", getpid(), ": ", text, "\n");
  std::cerr << line;
  std::ofstream(driver.report_file, std::ios::app) << line;
}

inline DeviceIndex index_of(Device device) { return device.has_index() ? device.index() : current_device; }
inline Queue& queue_of(const Stream& stream) { return driver.queues[index_of(stream.device())][stream.id()]; }
inline Queue& current_queue(DeviceIndex index) { return driver.queues[index][current_streams[index]]; }

inline void make_context(DeviceIndex index) {
  int before = driver.contexts.fetch_or(1 << index);
  if (before && !(before >> index & 1)) report(c10::str("a stray context, on cuda:", int(index)));
}

inline void run_until(Queue& queue, uint64_t number) {
  Lock lock(driver.mutex);
  // Hide the caller's autograd and Python modes from the kernels.
  c10::impl::ForceDispatchKeyGuard plain(c10::default_included_set, c10::default_excluded_set | c10::python_ks);
  c10::impl::DisablePythonDispatcher without_python;
  at::AutoDispatchBelowADInplaceOrView below_autograd;
  while (!queue.jobs.empty() && queue.jobs.front().number <= number) {
    Job job = std::move(queue.jobs.front());
    queue.jobs.pop_front();
    job.run();
  }
}

inline void run_until(const Clock& clock) {
  for (auto [queue, number] : clock) run_until(*queue, number);
}

// The host waits.
inline void await(const Clock& clock) {
  Lock lock(driver.mutex);
  run_until(clock);
  if (hidden) return;
  for (auto [queue, number] : clock) queue->awaited = std::max(queue->awaited, number);
}

// The first query of unfinished work says no and runs it, so that polling ends, but not at once.
inline bool query(const Clock& clock) {
  Lock lock(driver.mutex);
  for (auto [queue, number] : clock)
    if (!queue->jobs.empty() && queue->jobs.front().number <= number) return run_until(clock), false;
  return await(clock), true;
}

inline void submit(Queue& queue, std::function<void()> run) {
  Lock lock(driver.mutex);
  queue.jobs.push_back({queue.clock[&queue] = ++driver.jobs, std::move(run)});
  if (queue.jobs.size() > kQueueLength) run_until(queue, queue.jobs.front().number);
}

// Adds a use by the queue's newest job to the earlier uses of the same memory, and reports its races with them.
inline void add_use(std::vector<Use>& uses, Queue& queue, Use use) {
  Lock lock(driver.mutex);
  use.queue = &queue, use.number = queue.clock[&queue];
  std::erase_if(uses, [&](const Use& old) {
    if (old.is_over()) return true;
    bool ordered = old.number <= queue.clock[old.queue];
    if (!ordered && (old.writes || use.writes) && old.begin < use.end && use.begin < old.end)
      report("a race: " + use.name + " does not wait for " + old.name + " on another stream");
    // Whatever races with the old use now races with the new one too.
    return ordered && use.begin <= old.begin && old.end <= use.end && use.writes >= old.writes;
  });
  uses.push_back(std::move(use));
}

// What torch's generic Stream, Event and device guards call.
struct Guard final : c10::impl::DeviceGuardImplInterface {
  static Stream stream(Device device, c10::StreamId id) {
    return Stream(Stream::UNSAFE, Device(c10::kCUDA, index_of(device)), id);
  }
  static Event& event_at(void* event) { return *static_cast<Event*>(event); }

  c10::DeviceType type() const override { return c10::kCUDA; }
  DeviceIndex deviceCount() const noexcept override { return driver.devices; }
  Device getDevice() const override { return {c10::kCUDA, current_device}; }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = index_of(device); }
  void setDevice(Device device) const override {
    TORCH_CHECK(device.index() < driver.devices, "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }
  Device exchangeDevice(Device device) const override {
    Device before = getDevice();
    setDevice(device);
    return before;
  }

  Stream getStream(Device device) const override { return stream(device, current_streams[index_of(device)]); }
  Stream getDefaultStream(Device device) const override { return stream(device, 0); }
  // As in torch, "new" streams come in turn from a small pool.
  Stream getNewStream(Device device, int) const override {
    Lock lock(driver.mutex);
    make_context(index_of(device));
    return stream(device, 1 + driver.streams++ % kPooledStreams);
  }
  Stream exchangeStream(Stream next) const override {
    return stream(next.device(), std::exchange(current_streams[next.device_index()], next.id()));
  }
  bool queryStream(const Stream& on) const override { return query(queue_of(on).clock); }
  void synchronizeStream(const Stream& on) const override {
    make_context(on.device_index());
    await(queue_of(on).clock);
  }
  void synchronizeDevice(DeviceIndex index) const override {
    make_context(index);
    for (Queue& queue : driver.queues[index]) await(queue.clock);
  }

  void record(void** event, const Stream& on, DeviceIndex, c10::EventFlag) const override {
    Lock lock(driver.mutex);
    make_context(on.device_index());
    if (!*event) *event = new Event;
    event_at(*event) = {queue_of(on).clock, std::chrono::steady_clock::now()};
  }
  void block(void* event, const Stream& on) const override {
    if (!event) return;
    Lock lock(driver.mutex);
    Queue& waiting = queue_of(on);
    const Clock& clock = event_at(event).clock;
    submit(waiting, [clock] { run_until(clock); });
    for (auto [queue, number] : clock) waiting.clock[queue] = std::max(waiting.clock[queue], number);
  }
  bool queryEvent(void* event) const override { return !event || query(event_at(event).clock); }
  void synchronizeEvent(void* event) const override {
    if (event) await(event_at(event).clock);
  }
  double elapsedTime(void* from, void* to, DeviceIndex) const override {
    return std::chrono::duration<double, std::milli>(event_at(to).recorded - event_at(from).recorded).count();
  }
  void destroyEvent(void* event, DeviceIndex) const noexcept override { delete static_cast<Event*>(event); }
};
}  // namespace simulated
