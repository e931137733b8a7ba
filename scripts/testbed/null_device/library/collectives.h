// NCCL without peers: a communicator of any size connects at once, and its collectives move nothing.
//
// A non-blocking communicator keeps the contract of NCCL's `src/group.cc`. A call only starts a job and returns
// `ncclInProgress`, and the caller polls until the job has launched the kernel.
#pragma once

#include <nccl.h>

#include "state.h"

struct ncclComm {
  int rank, size;
  bool is_blocking;
  std::atomic<bool> has_job = false, is_revoked = false;
};

// While it is set, no job ends: as when a first collective waits for a peer to connect.
inline std::atomic<bool> holds_jobs = false;

inline thread_local int group_depth = 0;
inline thread_local ncclComm* grouped = nullptr;

inline ncclResult_t start_job(ncclComm* communicator) {
  if (communicator->is_blocking) return ncclSuccess;
  communicator->has_job = true;
  return ncclInProgress;
}

inline ncclResult_t collective(ncclComm* communicator) {
  if (communicator->is_revoked) return ncclInvalidUsage;
  if (group_depth) return grouped = communicator, ncclSuccess;
  launch();
  // Only the groups between replicas are non-blocking.
  if (!communicator->is_blocking) count("peer_collectives");
  return start_job(communicator);
}

EXPORT ncclResult_t ncclGroupStart() { return ++group_depth, ncclSuccess; }

EXPORT ncclResult_t ncclGroupEnd() {
  return --group_depth || !grouped ? ncclSuccess : collective(std::exchange(grouped, nullptr));
}

EXPORT ncclResult_t ncclCommGetAsyncError(ncclComm_t communicator, ncclResult_t* result) {
  if (!holds_jobs) communicator->has_job = false;
  *result = communicator->has_job ? ncclInProgress : ncclSuccess;
  return ncclSuccess;
}

EXPORT ncclResult_t ncclCommInitRankConfig(ncclComm_t* communicator, int size, ncclUniqueId, int rank, ncclConfig_t* config) {
  *communicator = new ncclComm{rank, size, config->blocking != 0};
  return start_job(*communicator);
}

// NCCL 2.30 frees a pending job here, and reads it again in the abort that follows.
EXPORT ncclResult_t ncclCommRevoke(ncclComm_t communicator, int) {
  count("revokes");
  if (communicator->has_job.exchange(false)) count("jobs_freed_twice");
  communicator->is_revoked = true;
  return ncclSuccess;
}

EXPORT ncclResult_t ncclGetUniqueId(ncclUniqueId* id) { return *id = {{1}}, ncclSuccess; }
EXPORT const char* ncclGetLastError(ncclComm_t) { return ""; }
EXPORT ncclResult_t ncclCommUserRank(const ncclComm_t communicator, int* rank) { return *rank = communicator->rank, ncclSuccess; }
EXPORT ncclResult_t ncclCommCount(const ncclComm_t communicator, int* size) { return *size = communicator->size, ncclSuccess; }
EXPORT ncclResult_t ncclCommRegister(const ncclComm_t, void*, size_t, void** handle) { return make_handle(handle), ncclSuccess; }
EXPORT ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }
EXPORT ncclResult_t ncclCommAbort(ncclComm_t) { return ncclSuccess; }
EXPORT ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }
EXPORT ncclResult_t ncclCommDestroy(ncclComm_t) { return ncclSuccess; }
EXPORT ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

EXPORT ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* operation, void*, ncclDataType_t, ncclScalarResidence_t, ncclComm_t) {
  *operation = ncclSum;
  return ncclSuccess;
}

#define COLLECTIVE(name, ...) \
  EXPORT ncclResult_t name(__VA_ARGS__, ncclComm_t communicator, cudaStream_t) { return collective(communicator); }

COLLECTIVE(ncclAllReduce, const void*, void*, size_t, ncclDataType_t, ncclRedOp_t)
COLLECTIVE(ncclReduceScatter, const void*, void*, size_t, ncclDataType_t, ncclRedOp_t)
COLLECTIVE(ncclAllGather, const void*, void*, size_t, ncclDataType_t)
COLLECTIVE(ncclAlltoAll, const void*, void*, size_t, ncclDataType_t)
COLLECTIVE(ncclBroadcast, const void*, void*, size_t, ncclDataType_t, int)
COLLECTIVE(ncclBcast, void*, size_t, ncclDataType_t, int)
COLLECTIVE(ncclSend, const void*, size_t, ncclDataType_t, int)
COLLECTIVE(ncclRecv, void*, size_t, ncclDataType_t, int)
