// The whole library, and the functions by which Python reads and steers it (`runtime.py`).
#include <utility>

#include "collectives.h"
#include "driver.h"
#include "runtime.h"

EXPORT long null_device_count(const char* name) {
  std::lock_guard lock(state().mutex);
  return state().counts[name];
}

EXPORT void null_device_hold_jobs(bool holds) { holds_jobs = holds; }
