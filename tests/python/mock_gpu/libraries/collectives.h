// The calls of NCCL: what each one sends, and the thread that runs them.
//
// A call returns at once. One thread runs the calls of all communicators in the order of their
// launches, as with NCCL_LAUNCH_ORDER_IMPLICIT=1.
#pragma once

#include <set>
#include <vector>

#include "links.h"
#include "mock.h"
#include "reductions.h"

struct ncclComm {
    uint64_t id;
    int index; // of this rank
    int device;
    mock::Links links;
    bool is_blocking = true;
    bool is_finalized = false;
    bool is_closed = false;
    int64_t collectives = 0;
    int splits = 0;
    std::vector<int64_t> sends;    // so far, to each member
    std::vector<int64_t> receives; // likewise
    std::set<int> buffered_peers;
    int64_t device_bytes = 0;

    int size() const
    {
        return (int)links.members.size();
    }
};

namespace mock
{

enum class Kind {
    ALL_REDUCE,
    REDUCE,
    REDUCE_SCATTER,
    ALL_GATHER,
    GATHER,
    SCATTER,
    BROADCAST,
    ALL_TO_ALL,
    SEND,
    RECEIVE,
};

struct Call {
    Kind kind;
    ncclComm *communicator;
    cudaStream_t stream;
    const void *source;
    void *result;
    size_t count; // of the elements for one peer
    Reduction reduction;
    int root;           // or the peer of a send or a receive
    int64_t number = 0; // among the communicator's collectives, or the messages of this pair

    size_t bytes() const
    {
        return count * size_of(reduction.type);
    }

    bool is_message() const
    {
        return kind == Kind::SEND || kind == Kind::RECEIVE;
    }

    bool sends_to(int peer) const;
    bool receives_from(int peer) const;
};

// Enqueues calls that run together, like those between ncclGroupStart and ncclGroupEnd.
void launch(const std::vector<Call> &calls);
// Waits for all calls so far.
void drain();

} // namespace mock
