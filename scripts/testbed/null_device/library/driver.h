// CUDA's driver, as far as the allocator's expandable segments, Triton and Inductor call it; cuBLAS; and NVML.
// Each function declares its arguments up to the last one that it uses, and 0 means success.
#pragma once

#include <elf.h>

#include <fstream>

#include "runtime.h"

// -- contexts

EXPORT int cuInit() { return 0; }
EXPORT int cuDriverGetVersion(int* version) { return cudaDriverGetVersion(version); }
EXPORT int cuGetErrorString(int, const char** text) { return *text = "the null device cannot do that", 0; }
EXPORT int cuDeviceGet(int* device, int number) { return *device = number, 0; }
EXPORT int cuDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) { return cudaDeviceGetAttribute(value, attribute, device); }
EXPORT int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) { return *flags = 0, *active = state().has_context[device], 0; }
EXPORT int cuDevicePrimaryCtxRetain(void** context) { return make_handle(context); }
EXPORT int cuCtxGetCurrent(void** context) { return *context = &state(), 0; }
EXPORT int cuCtxSetCurrent() { return 0; }
EXPORT int cuCtxGetDevice(int* device) { return cudaGetDevice(device); }
EXPORT int cuCtxGetLimit(size_t* limit) { return *limit = 0, 0; }
EXPORT int cuCtxSetLimit() { return 0; }

// -- memory

EXPORT int cuMemGetAllocationGranularity(size_t* size) { return *size = kPage, 0; }
EXPORT int cuMemAddressReserve(void** start, size_t size) { return cudaMalloc(start, size); }
EXPORT int cuMemAddressFree() { return 0; }
EXPORT int cuMemCreate(uintptr_t* handle) { return make_handle(handle); }
EXPORT int cuMemRelease() { return 0; }
EXPORT int cuMemMap() { return 0; }
EXPORT int cuMemUnmap() { return 0; }
EXPORT int cuMemSetAccess() { return 0; }

// Launchers ask only for the address by which the device reaches a tensor. They refuse one that it cannot reach.
EXPORT int cuPointerGetAttribute(const void** address, int, const void* pointer) {
  *address = pointer;
  return kind_of(pointer) == Memory::pageable ? cudaErrorInvalidValue : 0;
}

// -- compiled kernels

// Takes only machine code for this device, so that a cache which has spoiled a kernel fails as it would on a GPU.
EXPORT int cuModuleLoadData(void** module, const Elf64_Ehdr* image) {
  constexpr int kOldAbi = 7;
  if (memcmp(image->e_ident, ELFMAG, SELFMAG) || image->e_machine != EM_CUDA) return cudaErrorInvalidKernelImage;
  int architecture = image->e_flags >> (image->e_ident[EI_ABIVERSION] > kOldAbi ? 8 : 0) & 0xff;
  if (architecture != 90) return cudaErrorNoKernelImageForDevice;
  count("kernels_loaded");
  return make_handle(module);
}

EXPORT int cuModuleLoad(void** module, const char* path) {
  Elf64_Ehdr header = {};
  std::ifstream(path, std::ios::binary).read(reinterpret_cast<char*>(&header), sizeof header);
  return cuModuleLoadData(module, &header);
}

EXPORT int cuModuleUnload() { return 0; }
EXPORT int cuModuleGetFunction(void** function) { return make_handle(function); }
EXPORT int cuFuncSetAttribute() { return 0; }
EXPORT int cuFuncSetCacheConfig() { return 0; }
EXPORT int cuLaunchKernel() { return launch(); }
EXPORT int cuLaunchKernelEx() { return launch(); }

// Attribute 0 is the most threads in a block. The others are the registers and the memory that a kernel takes.
EXPORT int cuFuncGetAttribute(int* value, int attribute) { return *value = attribute == 0 ? 1024 : 0, 0; }

// -- cuBLAS: a call counts as one launch

EXPORT int cublasCreate_v2(void** handle) { return make_handle(handle); }
EXPORT int cublasSetStream_v2() { return 0; }
EXPORT int cublasSetWorkspace_v2() { return 0; }
EXPORT int cublasGetMathMode(void*, int* mode) { return *mode = 0, 0; }
EXPORT int cublasSetMathMode() { return 0; }
EXPORT int cublasGetPointerMode_v2(void*, int* mode) { return *mode = 0, 0; }
EXPORT int cublasSetPointerMode_v2() { return 0; }
EXPORT int cublasSdot_v2() { return launch(); }
EXPORT int cublasSgemm_v2() { return launch(); }
EXPORT int cublasSgemmStridedBatched() { return launch(); }
EXPORT int cublasGemmEx() { return launch(); }
EXPORT int cublasGemmStridedBatchedEx() { return launch(); }
EXPORT int cublasLtMatmul() { return launch(); }

EXPORT int cublasLtMatmulAlgoGetHeuristic(void*, void*, void*, void*, void*, void*, void*, int, void*, int* found) {
  *found = 1;
  return 0;
}

// -- NVML: torch needs these to load it

constexpr int kNvmlUnsupported = 3;

EXPORT int nvmlInit() { return 0; }
EXPORT int nvmlInit_v2() { return 0; }
EXPORT int nvmlDeviceGetCount_v2(int* devices) { return cudaGetDeviceCount(devices); }
EXPORT int nvmlDeviceGetHandleByPciBusId_v2(const char*, void** device) { return make_handle(device); }
EXPORT int nvmlSystemGetCudaDriverVersion_v2(int* version) { return cudaDriverGetVersion(version); }
EXPORT int nvmlDeviceGetGpuFabricInfoV() { return 0; }
EXPORT int nvmlDeviceGetNvLinkRemoteDeviceType() { return kNvmlUnsupported; }
EXPORT int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return kNvmlUnsupported; }
EXPORT int nvmlDeviceGetComputeRunningProcesses() { return kNvmlUnsupported; }
