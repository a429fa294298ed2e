#include "collectives.h"

#include <algorithm>
#include <condition_variable>
#include <cstdlib>
#include <deque>
#include <memory>
#include <mutex>
#include <thread>

namespace mock
{
namespace
{
constexpr double LATENCY_SECONDS = 20e-6;

enum class Peers { NONE, ROOT, ALL, ALL_IF_ROOT };

struct Pattern {
    const char *name;
    Peers targets;
    Peers sources;
    bool splits_source; // each target gets another part of it
    bool reduces;
    int ring_passes; // over the whole tensor; 0 if NCCL sends straight to the peers
};

// In the order of `Kind`.
constexpr Pattern PATTERNS[] = {
    {"all-reduce", Peers::ALL, Peers::ALL, false, true, 2},
    {"reduce", Peers::ROOT, Peers::ALL_IF_ROOT, false, true, 1},
    {"reduce-scatter", Peers::ALL, Peers::ALL, true, true, 1},
    {"all-gather", Peers::ALL, Peers::ALL, false, false, 1},
    {"gather", Peers::ROOT, Peers::ALL_IF_ROOT, false, false, 0},
    {"scatter", Peers::ALL_IF_ROOT, Peers::ROOT, true, false, 0},
    {"broadcast", Peers::ALL_IF_ROOT, Peers::ROOT, false, false, 1},
    {"all-to-all", Peers::ALL, Peers::ALL, true, false, 0},
    {"send", Peers::ROOT, Peers::NONE, false, false, 0},
    {"receive", Peers::NONE, Peers::ROOT, false, false, 0},
};

struct Batch {
    uint64_t number;
    std::vector<Call> calls;
};

auto &queue_mutex = *new std::mutex;
auto &queue_changed = *new std::condition_variable;
auto &queued = *new std::deque<Batch>; // the first one is running

const Pattern &pattern_of(const Call &call)
{
    return PATTERNS[(int)call.kind];
}

bool includes(Peers peers, const Call &call, int peer)
{
    if (peers == Peers::ALL_IF_ROOT)
        return call.communicator->index == call.root;
    return peers == Peers::ALL || (peers == Peers::ROOT && peer == call.root);
}

bool joins_results(const Call &call)
{
    return !pattern_of(call).reduces && pattern_of(call).sources != Peers::ROOT;
}

size_t source_bytes(const Call &call)
{
    const int parts = pattern_of(call).splits_source ? call.communicator->size() : 1;
    return call.sends_to(call.root) ? parts * call.bytes() : 0;
}

size_t result_bytes(const Call &call)
{
    const int parts = joins_results(call) ? call.communicator->size() : 1;
    return call.receives_from(call.root) ? parts * call.bytes() : 0;
}

// Returns all that the two sides of a call must agree on.
std::string describe(const Call &call)
{
    if (call.is_message())
        return "a message of " + std::to_string(call.bytes()) + " bytes";
    const Pattern &pattern = pattern_of(call);
    std::string text = std::string(pattern.name) + " number " + std::to_string(call.number) +
                       " of " + std::to_string(call.count) + " x " + name_of(call.reduction.type);
    if (pattern.reduces)
        text += " with operator " + std::to_string(call.reduction.op);
    if (pattern.targets != Peers::ALL)
        text += " with root " + std::to_string(call.root);
    return text;
}

// Running

void add_transfers(const Call &call, char *parts, std::vector<Transfer> &transfers)
{
    Links *links = &call.communicator->links;
    const size_t bytes = call.bytes();
    const std::string description = describe(call);
    for (int peer = 0; peer < call.communicator->size(); peer++) {
        if (call.sends_to(peer)) {
            char *start =
                on_host(call.source) + (pattern_of(call).splits_source ? peer * bytes : 0);
            transfers.push_back({links, peer, true, start, bytes, description});
        }
        if (call.receives_from(peer)) {
            char *start = parts ? parts : on_host(call.result);
            start += parts || joins_results(call) ? peer * bytes : 0;
            transfers.push_back({links, peer, false, start, bytes, description});
        }
    }
}

void run(const std::vector<Call> &calls)
{
    std::vector<Transfer> transfers;
    std::vector<std::unique_ptr<char, decltype(&free)>> parts; // of each reduction, by rank
    for (const Call &call : calls) {
        const bool reduces_here = pattern_of(call).reduces && result_bytes(call);
        const size_t bytes = call.communicator->size() * call.bytes();
        parts.emplace_back(reduces_here ? (char *)malloc(bytes) : nullptr, free);
        if (reduces_here && !parts.back())
            die("the host has no memory for the operands of " + describe(call));
        add_transfers(call, parts.back().get(), transfers);
    }
    transfer(transfers);
    for (size_t i = 0; i < calls.size(); i++) {
        const Call &call = calls[i];
        if (parts[i] && !call.communicator->links.is_aborted)
            reduce(call.reduction, parts[i].get(), call.communicator->size(), call.bytes(),
                   on_host(call.result));
    }
}

void run_queue()
{
    std::unique_lock lock(queue_mutex);
    for (;;) {
        queue_changed.wait(lock, [] { return !queued.empty() && !is_hung(); });
        const Batch batch = queued.front();
        lock.unlock();
        run(batch.calls);
        finish_collective(batch.number);
        lock.lock();
        queued.pop_front();
        queue_changed.notify_all();
    }
}

// Counting

// The bytes that real NCCL would move, to or from this GPU.
struct Traffic {
    double local[2] = {}; // sent and received, within the node
    double network[2] = {};

    void add(const Call &call)
    {
        const std::vector<Member> &members = call.communicator->links.members;
        const int own = call.communicator->index;
        auto is_local = [&](const Member &member) { return member.node == members[own].node; };
        if (const int passes = pattern_of(call).ring_passes) {
            // The GPUs of a node share its traffic among their network cards.
            const double whole = (double)std::max(source_bytes(call), result_bytes(call));
            const double gpus = (double)std::count_if(members.begin(), members.end(), is_local);
            const double nodes = (double)members.size() / gpus;
            for (int way : {0, 1}) {
                local[way] += passes * whole * (gpus - 1) / gpus;
                network[way] += passes * whole * (nodes - 1) / nodes / gpus;
            }
            return;
        }
        for (const Member &peer : members) {
            double *link = is_local(peer) ? local : network;
            const double bytes = peer.index == own ? 0 : (double)call.bytes();
            link[0] += call.sends_to(peer.index) ? bytes : 0;
            link[1] += call.receives_from(peer.index) ? bytes : 0;
        }
    }

    double local_bytes() const
    {
        return std::max(local[0], local[1]);
    }

    double network_bytes() const
    {
        return std::max(network[0], network[1]);
    }

    double seconds() const
    {
        return LATENCY_SECONDS + std::max(local_bytes() / setting("LINK", 300e9),
                                          network_bytes() / setting("NETWORK", 50e9));
    }
};

void count_received(const Call &call)
{
    for (int peer = 0; peer < call.communicator->size(); peer++)
        if (!pattern_of(call).reduces && peer != call.communicator->index &&
            call.receives_from(peer))
            count("received", (int64_t)call.bytes());
}

// Returns the fields of `mock_gpu.NcclCall`.
std::string as_json(const Call &call)
{
    const std::vector<Member> &members = call.communicator->links.members;
    std::string ranks;
    for (const Member &member : members)
        ranks += (ranks.empty() ? "" : ",") + std::to_string(member.rank);
    const size_t bytes = std::max(source_bytes(call), result_bytes(call));
    const std::string peer = call.is_message() ? std::to_string(members[call.root].rank) : "null";
    return "[\"" + std::string(pattern_of(call).name) + "\"," +
           std::to_string(call.communicator->id) + ",[" + ranks + "]," +
           std::to_string(call.number) + "," + std::to_string(bytes) + "," + peer + "]";
}

void add_to_trace(const std::vector<Call> &calls, Queue queue, const Traffic &traffic)
{
    std::string list;
    for (const Call &call : calls)
        list += (list.empty() ? "" : ",") + as_json(call);
    trace("nccl", describe(queue) + ",\"calls\":[" + list + "]" +
                      ",\"local_bytes\":" + std::to_string(traffic.local_bytes()) +
                      ",\"network_bytes\":" + std::to_string(traffic.network_bytes()));
}
} // namespace

bool Call::sends_to(int peer) const
{
    return includes(pattern_of(*this).targets, *this, peer);
}

bool Call::receives_from(int peer) const
{
    return includes(pattern_of(*this).sources, *this, peer);
}

void launch(const std::vector<Call> &calls)
{
    DeviceWork work;
    static std::once_flag has_thread;
    std::call_once(has_thread, [] { std::thread(run_queue).detach(); });

    Traffic traffic;
    for (const Call &call : calls) {
        traffic.add(call);
        count_received(call);
    }
    count("collectives");

    std::lock_guard guard(queue_mutex);
    const uint64_t number = new_collective();
    std::set<cudaStream_t> started;
    for (const Call &call : calls) {
        const Queue queue{call.communicator->device, call.stream};
        if (started.insert(call.stream).second)
            enqueue_collective(queue, number, traffic.seconds());
        const bool keeps_result = call.kind == Kind::BROADCAST && call.source == call.result &&
                                  call.root == call.communicator->index;
        const std::string name = std::string("NCCL's ") + pattern_of(call).name;
        access(queue, call.source, source_bytes(call), false, name);
        access(queue, call.result, keeps_result ? 0 : result_bytes(call), true, name);
    }
    if (is_tracing())
        add_to_trace(calls, {calls[0].communicator->device, calls[0].stream}, traffic);
    queued.push_back({number, calls});
    queue_changed.notify_all();
}

void drain()
{
    std::unique_lock lock(queue_mutex);
    queue_changed.wait(lock, [] { return queued.empty() || is_hung(); });
}

} // namespace mock
