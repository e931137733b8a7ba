// CUDA's runtime, on a host with eight H100s whose kernels do nothing.
#pragma once

#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>

#include "state.h"

constexpr size_t kDeviceBytes = 85017493504;
constexpr int kProcessors = 132, kSharedBytes = 232448;
constexpr size_t kFoldedBytes = 16 << 20;

// -- devices

EXPORT cudaError_t cudaGetDeviceCount(int* devices) { return *devices = kDevices, cudaSuccess; }
EXPORT cudaError_t cudaGetDevice(int* device) { return *device = current_device, cudaSuccess; }
EXPORT cudaError_t cudaDriverGetVersion(int* version) { return *version = CUDART_VERSION, cudaSuccess; }
EXPORT cudaError_t cudaRuntimeGetVersion(int* version) { return *version = CUDART_VERSION, cudaSuccess; }
EXPORT cudaError_t cudaGetLastError() { return cudaSuccess; }
EXPORT cudaError_t cudaPeekAtLastError() { return cudaSuccess; }
EXPORT cudaError_t cudaMemGetInfo(size_t* free, size_t* total) { return *free = *total = kDeviceBytes, cudaSuccess; }

EXPORT cudaError_t cudaSetDevice(int device) {
  state().has_context[current_device = device] = true;
  return cudaSuccess;
}

EXPORT cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {};
  strcpy(properties->name, "NVIDIA H100 80GB HBM3");
  properties->major = 9;
  properties->totalGlobalMem = kDeviceBytes;
  properties->multiProcessorCount = kProcessors;
  properties->warpSize = 32;
  properties->maxThreadsPerBlock = properties->maxThreadsDim[0] = properties->maxThreadsDim[1] = 1024;
  properties->maxThreadsDim[2] = 64;
  properties->maxGridSize[0] = INT32_MAX;
  properties->maxGridSize[1] = properties->maxGridSize[2] = 65535;
  properties->maxThreadsPerMultiProcessor = 2048;
  properties->maxBlocksPerMultiProcessor = 32;
  properties->sharedMemPerBlock = 48 << 10;
  properties->sharedMemPerBlockOptin = kSharedBytes;
  properties->sharedMemPerMultiprocessor = kSharedBytes + 1024;
  properties->regsPerBlock = properties->regsPerMultiprocessor = 65536;
  properties->l2CacheSize = 50 << 20;
  properties->memoryBusWidth = 5120;
  properties->pciBusID = 200 + device;
  return cudaSuccess;
}

// The driver numbers these attributes as the runtime does.
EXPORT cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: *value = 9; break;
    case cudaDevAttrMultiProcessorCount: *value = kProcessors; break;
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: *value = kSharedBytes; break;
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: *value = kSharedBytes + 1024; break;
    case cudaDevAttrMaxRegistersPerBlock: *value = 65536; break;
    case cudaDevAttrMaxThreadsPerBlock: *value = 1024; break;
    case cudaDevAttrMaxThreadsPerMultiProcessor: *value = 2048; break;
    case cudaDevAttrMaxGridDimX: *value = INT32_MAX; break;
    case cudaDevAttrMaxSharedMemoryPerBlock: *value = 48 << 10; break;
    case cudaDevAttrWarpSize: *value = 32; break;
    case cudaDevAttrClockRate: *value = 1980000; break;
    case cudaDevAttrMemoryClockRate: *value = 2619000; break;
    case cudaDevAttrGlobalMemoryBusWidth: *value = 5120; break;
    default: *value = 0;
  }
  return cudaSuccess;
}

// -- memory

EXPORT cudaError_t cudaMalloc(void** start, size_t size) { return *start = reserve(size, Memory::device), cudaSuccess; }
EXPORT cudaError_t cudaFree(void*) { return cudaSuccess; }
EXPORT cudaError_t cudaFreeHost(void*) { return cudaSuccess; }
EXPORT cudaError_t cudaHostUnregister(void* start) { return remove_range(start), cudaSuccess; }

EXPORT cudaError_t cudaHostRegister(void* start, size_t size, unsigned) {
  add_range(start, size, Memory::locked);
  return cudaSuccess;
}

// A rank of a large model locks tens of gigabytes. All are zeros here, so a large block repeats the same few pages.
EXPORT cudaError_t cudaHostAlloc(void** start, size_t size, unsigned) {
  char* block = reserve(size, Memory::locked);
  *start = block;
  if (size < kFoldedBytes) return mprotect(block, size, PROT_READ | PROT_WRITE) ? cudaErrorMemoryAllocation : cudaSuccess;
  int file = memfd_create("folded", MFD_CLOEXEC);
  bool failed = ftruncate(file, kFoldedBytes);
  for (size_t at = 0; at < size; at += kFoldedBytes) {
    size_t length = std::min(kFoldedBytes, size - at);
    failed |= mmap(block + at, length, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, file, 0) == MAP_FAILED;
  }
  close(file);
  return failed ? cudaErrorMemoryAllocation : cudaSuccess;
}

EXPORT cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  constexpr cudaMemoryType types[] = {cudaMemoryTypeUnregistered, cudaMemoryTypeHost, cudaMemoryTypeDevice};
  *attributes = {};
  attributes->type = types[int(kind_of(pointer))];
  attributes->device = current_device;
  return cudaSuccess;
}

// The device holds only zeros. Locked memory that is large enough to be folded has them already.
EXPORT cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t size, cudaMemcpyKind, cudaStream_t) {
  Memory to = kind_of(target), from = kind_of(source);
  count("copies");
  if (to == from) return cudaSuccess;
  count(to == Memory::device ? "bytes_to_device" : "bytes_to_host", size);
  if (to == Memory::pageable || (to == Memory::locked && size < kFoldedBytes / 2)) memset(target, 0, size);
  return cudaSuccess;
}

EXPORT cudaError_t cudaMemsetAsync(void*, int, size_t, cudaStream_t) { return count("copies"), cudaSuccess; }

// -- streams and events: all that was queued has ended

EXPORT cudaError_t cudaDeviceSynchronize() { return count("waits"), cudaSuccess; }
EXPORT cudaError_t cudaStreamSynchronize(cudaStream_t) { return count("waits"), cudaSuccess; }
EXPORT cudaError_t cudaEventSynchronize(cudaEvent_t) { return count("waits"), cudaSuccess; }
EXPORT cudaError_t cudaStreamQuery(cudaStream_t) { return cudaSuccess; }
EXPORT cudaError_t cudaEventQuery(cudaEvent_t) { return cudaSuccess; }
EXPORT cudaError_t cudaStreamWaitEvent(cudaStream_t, cudaEvent_t, unsigned) { return cudaSuccess; }
EXPORT cudaError_t cudaEventRecord(cudaEvent_t, cudaStream_t) { return cudaSuccess; }
EXPORT cudaError_t cudaEventRecordWithFlags(cudaEvent_t, cudaStream_t, unsigned) { return cudaSuccess; }
EXPORT cudaError_t cudaEventDestroy(cudaEvent_t) { return cudaSuccess; }
EXPORT cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) { return make_handle(event), cudaSuccess; }
EXPORT cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

// So long that autotuning tries each kernel only a few times.
EXPORT cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t, cudaEvent_t) { return *milliseconds = 50, cudaSuccess; }

EXPORT cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) { return make_handle(stream), cudaSuccess; }
EXPORT cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) { return *least = 0, *greatest = -5, cudaSuccess; }

EXPORT cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = cudaStreamCaptureStatusNone;
  return cudaSuccess;
}

EXPORT cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status, unsigned long long*, cudaGraph_t*,
                                            const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  return cudaStreamIsCapturing(stream, status);
}

// -- torch's own kernels

EXPORT cudaError_t cudaFuncSetAttribute(const void*, cudaFuncAttribute, int) { return cudaSuccess; }

EXPORT cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  *attributes = {};
  attributes->maxThreadsPerBlock = 1024;
  attributes->ptxVersion = attributes->binaryVersion = 90;
  return cudaSuccess;
}

EXPORT cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks, const void*, int, size_t, unsigned) {
  *blocks = 2;
  return cudaSuccess;
}

EXPORT cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) { return launch(), cudaSuccess; }
EXPORT cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t*, const void*, void**) { return launch(), cudaSuccess; }

// What nvcc makes of `kernel<<<...>>>()`.
EXPORT int __cudaPushCallConfiguration() { return 0; }
EXPORT int __cudaPopCallConfiguration() { return 0; }
EXPORT int __cudaGetKernel(void** kernel) { return make_handle(kernel); }
EXPORT int __cudaLaunchKernel() { return launch(); }

// torch asks for many functions of the driver at once. One that is missing here fails only when it is called.
EXPORT cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                                    cudaDriverEntryPointQueryResult* result) {
  int (*unsupported)() = [] { return int(cudaErrorNotSupported); };
  void* found = dlsym(RTLD_DEFAULT, name);
  *function = found ? found : reinterpret_cast<void*>(unsupported);
  if (result) *result = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}
