// The functions of NCCL: its communicators, its groups of calls and its checks of arguments.
#include <sys/random.h>

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <mutex>
#include <utility>

#include "collectives.h"

namespace mock
{
namespace
{
// NCCL allocates outside of PyTorch's cache: when a communicator opens, and when it first sends to
// a peer or receives from it. docs/development/mock-gpus.md has the sources of these sizes.
constexpr int64_t COMMUNICATOR_BYTES = 1 << 30;
constexpr int64_t NVLINK_PEER_BYTES = 448 << 20; // for 32 channels
constexpr int64_t NETWORK_PEER_BYTES = 28 << 20; // for 2
constexpr int CUSTOM_OPERATORS = 1024;

thread_local std::vector<Call> grouped;
thread_local int group_depth;
std::mutex numbering_mutex;
double factors[CUSTOM_OPERATORS]; // of the latest sums that ncclRedOpCreatePreMulSum has made

ncclResult_t launch_group()
{
    std::vector<Call> calls;
    calls.swap(grouped);
    if (calls.empty())
        return ncclSuccess;
    launch(calls);
    return calls[0].communicator->is_blocking ? ncclSuccess : ncclInProgress;
}

bool allocate_buffers(ncclComm &communicator, int64_t bytes)
{
    if (!reserve(communicator.device, bytes))
        return false;
    communicator.device_bytes += bytes;
    return true;
}

// All peers of a communicator get as few channels as its slowest link has.
int64_t bytes_per_peer(const ncclComm &communicator)
{
    for (const Member &member : communicator.links.members)
        if (member.node != communicator.links.members[0].node)
            return NETWORK_PEER_BYTES;
    return NVLINK_PEER_BYTES;
}

bool allocate_peer_buffers(const Call &call)
{
    ncclComm &communicator = *call.communicator;
    if (!call.is_message() && call.kind != Kind::ALL_TO_ALL)
        return true;
    for (int peer = 0; peer < communicator.size(); peer++) {
        const bool is_used = call.sends_to(peer) || call.receives_from(peer);
        if (!is_used || peer == communicator.index || communicator.buffered_peers.count(peer))
            continue;
        if (!allocate_buffers(communicator, bytes_per_peer(communicator)))
            return false;
        communicator.buffered_peers.insert(peer);
    }
    return true;
}

int64_t &counter_of(const Call &call)
{
    ncclComm &communicator = *call.communicator;
    if (!call.is_message())
        return communicator.collectives;
    return (call.kind == Kind::SEND ? communicator.sends : communicator.receives)[call.root];
}

ncclResult_t add(Kind kind, const void *source, void *result, size_t count, ncclDataType_t type,
                 ncclRedOp_t op, int root, ncclComm_t communicator, cudaStream_t stream)
{
    if (communicator->is_closed) {
        report("a call of NCCL on a communicator that has been closed");
        return ncclInvalidUsage;
    }
    if (root < 0 || root >= communicator->size())
        return ncclInvalidArgument;
    Call call{kind, communicator, stream, source, result, count, {type, op, 1}, root};
    if (op >= ncclNumOps)
        call.reduction = {type, ncclSum, factors[op - ncclNumOps]};

    if (count || call.is_message()) { // NCCL skips an empty collective
        std::lock_guard guard(numbering_mutex);
        if (!allocate_peer_buffers(call))
            return ncclUnhandledCudaError;
        call.number = ++counter_of(call);
        grouped.push_back(call);
    }
    return group_depth ? ncclSuccess : launch_group();
}

ncclResult_t open_communicator(ncclComm_t *result, uint64_t id, int index, int size)
{
    open_context("ncclCommInitRank");
    ncclComm &communicator = *(*result = new ncclComm);
    communicator.id = id;
    communicator.index = index;
    communicator.device = current_device();
    communicator.sends.resize(size);
    communicator.receives.resize(size);
    if (!communicator.links.connect(id, index, size, communicator.device))
        return ncclSystemError;

    const Member &own = communicator.links.members[index];
    for (const Member &other : communicator.links.members) {
        if (other.index != index && other.node == own.node && other.gpu == own.gpu) {
            report("NCCL refuses rank " + std::to_string(other.rank) + ", which has the same GPU");
            return ncclInvalidUsage;
        }
    }
    if (!allocate_buffers(communicator, COMMUNICATOR_BYTES))
        return ncclUnhandledCudaError;
    count("communicators");
    const char *interface = getenv("NCCL_SOCKET_IFNAME");
    static const bool is_on_loopback = interface && !strcmp(interface, "lo"); // NCCL looks once
    count("loopback_communicators", is_on_loopback);
    return ncclSuccess;
}

// From version 2.31 on, NCCL then waits for all members on this node, without a timeout.
void finalize(ncclComm &communicator)
{
    drain();
    if (std::exchange(communicator.is_finalized, true) ||
        NCCL_VERSION_CODE < NCCL_VERSION(2, 31, 0))
        return;
    Links &links = communicator.links;
    char token = 1;
    std::vector<Transfer> transfers;
    for (const Member &peer : links.members)
        if (peer.node == links.members[communicator.index].node)
            for (const bool is_send : {true, false})
                transfers.push_back(
                    {&links, peer.index, is_send, &token, 1, "the closing of a communicator"});
    transfer(transfers);
}

// The object stays, so that a later call on it is a finding and not a crash.
ncclResult_t close_communicator(ncclComm_t communicator, bool aborts)
{
    if (!communicator || communicator->is_closed)
        return ncclSuccess;
    communicator->is_closed = true;
    communicator->links.is_aborted = aborts;
    if (aborts)
        drain(); // NCCL frees memory, which waits for the kernels of other communicators too
    else
        finalize(*communicator);
    communicator->links.close();
    reserve(communicator->device, -communicator->device_bytes);
    return ncclSuccess;
}
} // namespace

// Communicators

extern "C" ncclResult_t ncclGetUniqueId(ncclUniqueId *id)
{
    *id = {};
    return getrandom(id, sizeof(uint64_t), 0) == sizeof(uint64_t) ? ncclSuccess : ncclSystemError;
}

extern "C" ncclResult_t ncclCommInitRank(ncclComm_t *result, int size, ncclUniqueId id, int rank)
{
    uint64_t number;
    memcpy(&number, &id, sizeof number);
    return open_communicator(result, number, rank, size);
}

extern "C" ncclResult_t ncclCommInitRankConfig(ncclComm_t *result, int size, ncclUniqueId id,
                                               int rank, ncclConfig_t *config)
{
    const ncclResult_t status = ncclCommInitRank(result, size, id, rank);
    if (status != ncclSuccess || !config || config->blocking)
        return status;
    (*result)->is_blocking = false;
    count("nonblocking_communicators");
    return ncclInProgress;
}

extern "C" ncclResult_t ncclCommInitRankScalable(ncclComm_t *result, int size, int rank, int,
                                                 ncclUniqueId *ids, ncclConfig_t *config)
{
    return ncclCommInitRankConfig(result, size, ids[0], rank, config);
}

extern "C" ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t *result,
                                      ncclConfig_t *)
{
    struct Choice {
        int color;
        int key;
    };
    const Choice own{color, key};
    std::vector<Choice> choices(parent->size());
    launch(
        {{Kind::ALL_GATHER, parent, nullptr, &own, choices.data(), 2, {ncclInt32, ncclSum, 1}, 0}});
    drain();

    constexpr uint64_t PRIME = 1000003;
    const uint64_t id = (parent->id * PRIME + ++parent->splits) * PRIME + color;
    int size = 0;
    int index = 0;
    for (int other = 0; other < parent->size(); other++) {
        if (choices[other].color != color)
            continue;
        size++;
        index += std::pair(choices[other].key, other) < std::pair(key, parent->index);
    }
    *result = nullptr;
    return color == NCCL_SPLIT_NOCOLOR ? ncclSuccess : open_communicator(result, id, index, size);
}

extern "C" ncclResult_t ncclCommFinalize(ncclComm_t communicator)
{
    if (communicator && !communicator->is_closed)
        finalize(*communicator);
    return ncclSuccess;
}

extern "C" ncclResult_t ncclCommDestroy(ncclComm_t communicator)
{
    return close_communicator(communicator, false);
}

extern "C" ncclResult_t ncclCommAbort(ncclComm_t communicator)
{
    return close_communicator(communicator, true);
}

extern "C" ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t *error)
{
    *error = ncclSuccess;
    return ncclSuccess;
}

extern "C" ncclResult_t ncclCommCount(ncclComm_t communicator, int *size)
{
    *size = communicator->size();
    return ncclSuccess;
}

extern "C" ncclResult_t ncclCommUserRank(ncclComm_t communicator, int *rank)
{
    *rank = communicator->index;
    return ncclSuccess;
}

extern "C" ncclResult_t ncclCommCuDevice(ncclComm_t communicator, int *device)
{
    *device = communicator->device;
    return ncclSuccess;
}

extern "C" ncclResult_t ncclGetVersion(int *version)
{
    *version = NCCL_VERSION_CODE;
    return ncclSuccess;
}

extern "C" const char *ncclGetErrorString(ncclResult_t error)
{
    switch (error) {
    case ncclSuccess:
        return "no error";
    case ncclUnhandledCudaError:
        return "unhandled cuda error: out of memory";
    case ncclSystemError:
        return "unhandled system error";
    case ncclInvalidArgument:
        return "invalid argument";
    default:
        return "invalid usage";
    }
}

extern "C" const char *ncclGetLastError(ncclComm_t)
{
    return "";
}

// Calls

extern "C" ncclResult_t ncclGroupStart()
{
    group_depth++;
    return ncclSuccess;
}

extern "C" ncclResult_t ncclGroupEnd()
{
    if (!group_depth)
        return ncclInvalidUsage;
    return --group_depth ? ncclSuccess : launch_group();
}

extern "C" ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t *op, void *factor, ncclDataType_t type,
                                                 ncclScalarResidence_t, ncclComm_t)
{
    static std::atomic<unsigned> made;
    const unsigned number = made++ % CUSTOM_OPERATORS;
    factors[number] = load(on_host(factor), type);
    *op = (ncclRedOp_t)(ncclNumOps + number);
    return ncclSuccess;
}

// Recent versions have each collective twice. The second form has further settings at its end.
#define ALSO_WITH_CONFIG(function)                                                                 \
    asm(".globl " #function "Config\n.set " #function "Config, " #function)

extern "C" ncclResult_t ncclAllReduce(const void *source, void *result, size_t count,
                                      ncclDataType_t type, ncclRedOp_t op, ncclComm_t communicator,
                                      cudaStream_t stream)
{
    return add(Kind::ALL_REDUCE, source, result, count, type, op, 0, communicator, stream);
}
ALSO_WITH_CONFIG(ncclAllReduce);

extern "C" ncclResult_t ncclReduce(const void *source, void *result, size_t count,
                                   ncclDataType_t type, ncclRedOp_t op, int root,
                                   ncclComm_t communicator, cudaStream_t stream)
{
    return add(Kind::REDUCE, source, result, count, type, op, root, communicator, stream);
}
ALSO_WITH_CONFIG(ncclReduce);

extern "C" ncclResult_t ncclReduceScatter(const void *source, void *result, size_t count,
                                          ncclDataType_t type, ncclRedOp_t op,
                                          ncclComm_t communicator, cudaStream_t stream)
{
    return add(Kind::REDUCE_SCATTER, source, result, count, type, op, 0, communicator, stream);
}
ALSO_WITH_CONFIG(ncclReduceScatter);

extern "C" ncclResult_t ncclAllGather(const void *source, void *result, size_t count,
                                      ncclDataType_t type, ncclComm_t communicator,
                                      cudaStream_t stream)
{
    return add(Kind::ALL_GATHER, source, result, count, type, ncclSum, 0, communicator, stream);
}
ALSO_WITH_CONFIG(ncclAllGather);

extern "C" ncclResult_t ncclGather(const void *source, void *result, size_t count,
                                   ncclDataType_t type, int root, ncclComm_t communicator,
                                   cudaStream_t stream)
{
    return add(Kind::GATHER, source, result, count, type, ncclSum, root, communicator, stream);
}
ALSO_WITH_CONFIG(ncclGather);

extern "C" ncclResult_t ncclScatter(const void *source, void *result, size_t count,
                                    ncclDataType_t type, int root, ncclComm_t communicator,
                                    cudaStream_t stream)
{
    return add(Kind::SCATTER, source, result, count, type, ncclSum, root, communicator, stream);
}
ALSO_WITH_CONFIG(ncclScatter);

extern "C" ncclResult_t ncclBroadcast(const void *source, void *result, size_t count,
                                      ncclDataType_t type, int root, ncclComm_t communicator,
                                      cudaStream_t stream)
{
    return add(Kind::BROADCAST, source, result, count, type, ncclSum, root, communicator, stream);
}
ALSO_WITH_CONFIG(ncclBroadcast);

extern "C" ncclResult_t ncclAlltoAll(const void *source, void *result, size_t count,
                                     ncclDataType_t type, ncclComm_t communicator,
                                     cudaStream_t stream)
{
    return add(Kind::ALL_TO_ALL, source, result, count, type, ncclSum, 0, communicator, stream);
}
ALSO_WITH_CONFIG(ncclAlltoAll);

extern "C" ncclResult_t ncclBcast(void *buffer, size_t count, ncclDataType_t type, int root,
                                  ncclComm_t communicator, cudaStream_t stream)
{
    return ncclBroadcast(buffer, buffer, count, type, root, communicator, stream);
}

extern "C" ncclResult_t ncclSend(const void *source, size_t count, ncclDataType_t type, int peer,
                                 ncclComm_t communicator, cudaStream_t stream)
{
    return add(Kind::SEND, source, nullptr, count, type, ncclSum, peer, communicator, stream);
}

extern "C" ncclResult_t ncclRecv(void *result, size_t count, ncclDataType_t type, int peer,
                                 ncclComm_t communicator, cudaStream_t stream)
{
    return add(Kind::RECEIVE, nullptr, result, count, type, ncclSum, peer, communicator, stream);
}

} // namespace mock
