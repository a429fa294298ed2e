// Streams and events, and the races between streams.
//
// A kernel runs at its launch, but counts as unfinished until the host has waited for it. Vector
// clocks say which work is ordered before which. Two accesses to the same addresses race if
// neither is ordered before the other, also where the caching allocator has reused a block.
#include <cuda_runtime_api.h>
#include <pthread.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstring>
#include <deque>
#include <list>
#include <mutex>
#include <utility>
#include <vector>

#include "mock.h"

namespace mock
{
// A point in the work of a process.
struct Clock {
    std::vector<uint64_t> ticks; // for each stream, how much of its work precedes this point
    uint64_t collective = 0;     // the last one that precedes it
    double seconds = 0;          // as events measure them; only collectives take time

    uint64_t of(size_t stream) const
    {
        return stream < ticks.size() ? ticks[stream] : 0;
    }

    bool follows(const Clock &other) const
    {
        for (size_t stream = 0; stream < other.ticks.size(); stream++)
            if (other.ticks[stream] > of(stream))
                return false;
        return true;
    }

    void join(const Clock &other)
    {
        ticks.resize(std::max(ticks.size(), other.ticks.size()));
        for (size_t stream = 0; stream < other.ticks.size(); stream++)
            ticks[stream] = std::max(ticks[stream], other.ticks[stream]);
        collective = std::max(collective, other.collective);
        seconds = std::max(seconds, other.seconds);
    }
};
} // namespace mock

struct CUstream_st {
    int device = 0;
    int priority = 0;
    int number = -1; // in the clocks; PyTorch creates many streams that never get one
    mock::Clock clock;
};

struct CUevent_st {
    int device = 0;
    double ready_at = 0;
    uint64_t polled_after = 0; // this many launches of the process
    int failed_polls = 0;      // since then
    mock::Clock clock;
};

namespace mock
{
namespace
{
using Stream = CUstream_st;
using Lock = std::unique_lock<std::mutex>;

constexpr size_t ACCESSES_MAX = 1 << 16;
constexpr uint64_t NEVER = UINT64_MAX; // the collective that a hung GPU's work follows
// A host that polls one event this often, and launches nothing in between, waits for it.
constexpr int POLLS_OF_A_WAIT = 1000;
constexpr std::chrono::milliseconds PAUSE_OF_A_POLL(1);

struct Access {
    const char *start;
    const char *end;
    bool writes;
    int stream;
    uint64_t tick;
    std::string name;
};

struct LateCopy {
    char *start;
    std::vector<char> bytes;
    int stream;
    uint64_t tick;
};

auto &streams_mutex = *new std::mutex;
auto &collective_ended = *new std::condition_variable;
auto &streams = *new std::deque<Stream>(DEVICES); // the default streams come first
auto &accesses = *new std::vector<Access>;        // that may still race with later ones
auto &late_copies = *new std::list<LateCopy>;
auto &known = *new Clock;   // what the host knows to have finished
auto &counted = *new Clock; // the work for which a wait has been counted
int numbered_streams;
uint64_t launches_so_far;
uint64_t launched_collectives;
uint64_t finished_collectives;
bool has_hung;
bool is_idle;
bool is_capturing;
thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;

const int streams_survive_fork = pthread_atfork(
    [] { streams_mutex.lock(); }, [] { streams_mutex.unlock(); }, [] { streams_mutex.unlock(); });

double now()
{
    const auto time = std::chrono::steady_clock::now().time_since_epoch();
    return std::chrono::duration<double>(time).count();
}

Stream &stream_of(Queue queue)
{
    if (queue.handle && queue.handle != cudaStreamLegacy && queue.handle != cudaStreamPerThread)
        return *(Stream *)queue.handle;
    streams[queue.device].device = queue.device;
    return streams[queue.device];
}

// Using the default stream opens a context on the current device.
Queue queue_of(cudaStream_t stream, const char *call)
{
    if (!stream)
        open_context(call);
    return {current_device(), stream};
}

void add_work(Stream &stream)
{
    if (stream.number < 0)
        stream.number = numbered_streams++;
    stream.clock.join(known);
    stream.clock.ticks.resize(numbered_streams);
    stream.clock.ticks[stream.number]++;
    launches_so_far++;
}

// Like a real GPU, it waits for as long as a peer does not come. PyTorch's watchdog ends that.
void wait_for_collective(Lock &lock, uint64_t number)
{
    DeviceWork work;
    collective_ended.wait(lock, [&] { return finished_collectives >= number; });
}

template <class Predicate> void deliver_copies(Predicate has_arrived)
{
    late_copies.remove_if([&](const LateCopy &copy) {
        if (!has_arrived(copy))
            return false;
        memcpy(copy.start, copy.bytes.data(), copy.bytes.size());
        return true;
    });
}

void learn(const Clock &clock)
{
    known.join(clock);
    deliver_copies([](const LateCopy &copy) { return copy.tick <= known.of(copy.stream); });
}

std::string describe(const Clock &clock)
{
    std::string ticks;
    for (uint64_t tick : clock.ticks)
        ticks += (ticks.empty() ? "" : ",") + std::to_string(tick);
    return "\"clock\":[" + ticks + "]";
}

void count_wait(const Clock &clock)
{
    if (counted.follows(clock))
        return;
    counted.join(clock);
    count("syncs");
    if (is_tracing())
        trace("synchronize", describe(clock));
}

void wait_for(Lock &lock, Clock clock) // a copy, since other threads go on during the wait
{
    count_wait(clock);
    wait_for_collective(lock, clock.collective);
    learn(clock);
}

// A poll that succeeded at once would order all later work after the event, and so hide races that
// a host far ahead of its GPU would meet. So work takes MOCK_GPU_LAG seconds unless it is awaited.
cudaError_t poll(const Clock &clock, double ready_at)
{
    if (clock.collective > finished_collectives)
        return cudaErrorNotReady;
    if (!known.follows(clock) && now() < ready_at)
        return cudaErrorNotReady;
    learn(clock);
    return cudaSuccess;
}

void check_beside_capture(const std::string &call)
{
    if (is_capturing && capture_mode == cudaStreamCaptureModeGlobal)
        report(call + " in the global capture mode voids the capture of a CUDA graph");
}

std::string describe(const Access &access)
{
    return access.name + " (a " + (access.writes ? "write" : "read") + " of " +
           std::to_string(access.end - access.start) + " bytes on stream " +
           std::to_string(access.stream) + ")";
}

// Reports a race of the two accesses. Returns whether later ones need not meet `earlier`.
bool check_pair(const Access &earlier, const Access &later, const Clock &clock)
{
    if (earlier.tick <= known.of(earlier.stream))
        return true;
    if (earlier.end <= later.start || later.end <= earlier.start)
        return false;
    if (earlier.tick > clock.of(earlier.stream)) {
        if (!earlier.writes && !later.writes)
            return false;
        report("race: " + describe(later) + " is not ordered after " + describe(earlier));
        return true;
    }
    const bool is_covered = later.start <= earlier.start && earlier.end <= later.end;
    return is_covered && (later.writes || !earlier.writes);
}
} // namespace

int device_of(Queue queue)
{
    Lock lock(streams_mutex);
    return stream_of(queue).device;
}

std::string describe(Queue queue)
{
    Lock lock(streams_mutex);
    const Stream &stream = stream_of(queue);
    return "\"stream\":" + std::to_string(stream.number) + "," + describe(stream.clock);
}

void wait_for_collectives(Queue queue)
{
    Lock lock(streams_mutex);
    if (!has_hung) // the host of a hung GPU can go on launching
        wait_for_collective(lock, stream_of(queue).clock.collective);
}

void enqueue(Queue queue)
{
    wait_for_collectives(queue);
    Lock lock(streams_mutex);
    add_work(stream_of(queue));
}

void synchronize(Queue queue)
{
    Lock lock(streams_mutex);
    wait_for(lock, stream_of(queue).clock);
}

void synchronize_device(int device)
{
    Lock lock(streams_mutex);
    Clock all;
    for (const Stream &stream : streams)
        if (stream.device == device)
            all.join(stream.clock);
    wait_for(lock, all);
}

void count_wait(Queue queue)
{
    Lock lock(streams_mutex);
    count_wait(stream_of(queue).clock);
}

void access(Queue queue, const void *pointer, size_t bytes, bool writes, const std::string &name)
{
    if (!bytes || !(is_on_device(pointer) || is_pinned(pointer)))
        return;
    Lock lock(streams_mutex);
    const Stream &stream = stream_of(queue);
    const char *start = (const char *)pointer;
    const uint64_t tick = stream.clock.of(stream.number);
    const Access latest{start, start + bytes, writes, stream.number, tick, name};

    deliver_copies([&](const LateCopy &copy) {
        return latest.start < copy.start + copy.bytes.size() && copy.start < latest.end;
    });
    auto is_done = [&](const Access &earlier) { return check_pair(earlier, latest, stream.clock); };
    accesses.erase(std::remove_if(accesses.begin(), accesses.end(), is_done), accesses.end());
    if (accesses.size() == ACCESSES_MAX)
        accesses.erase(accesses.begin(), accesses.begin() + ACCESSES_MAX / 2);
    accesses.push_back(latest);
}

void arrive_late(Queue queue, char *start, size_t bytes)
{
    if (!is_pinned(start))
        return;
    Lock lock(streams_mutex);
    const Stream &stream = stream_of(queue);
    const uint64_t tick = stream.clock.of(stream.number);
    if (tick <= known.of(stream.number))
        return;
    late_copies.push_back({start, std::vector<char>(start, start + bytes), stream.number, tick});
    memset(start, 0xff, bytes); // NaN
}

uint64_t new_collective()
{
    Lock lock(streams_mutex);
    return ++launched_collectives;
}

void enqueue_collective(Queue queue, uint64_t number, double seconds)
{
    Lock lock(streams_mutex);
    Stream &stream = stream_of(queue);
    add_work(stream);
    stream.clock.collective = std::max(stream.clock.collective, number);
    stream.clock.seconds += seconds;
}

void finish_collective(uint64_t number)
{
    Lock lock(streams_mutex);
    finished_collectives = number;
    collective_ended.notify_all();
}

bool is_hung()
{
    Lock lock(streams_mutex);
    return has_hung;
}

extern "C" void mock_gpu_hang()
{
    Lock lock(streams_mutex);
    wait_for_collective(lock, launched_collectives);
    has_hung = true;
    for (Stream &stream : streams)
        stream.clock.collective = NEVER;
}

extern "C" void mock_gpu_set_idle(bool idle)
{
    Lock lock(streams_mutex);
    is_idle = idle;
}

extern "C" void mock_gpu_set_capturing(bool capturing)
{
    Lock lock(streams_mutex);
    is_capturing = capturing;
}

// Streams

extern "C" cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode *mode)
{
    std::swap(*mode, capture_mode);
    return cudaSuccess;
}
asm(".globl cuThreadExchangeStreamCaptureMode\n"
    ".set cuThreadExchangeStreamCaptureMode, cudaThreadExchangeStreamCaptureMode");

extern "C" cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned, int priority)
{
    open_context(__func__);
    Lock lock(streams_mutex);
    *stream = &streams.emplace_back();
    (*stream)->device = current_device();
    (*stream)->priority = priority;
    return cudaSuccess;
}

extern "C" cudaError_t cudaStreamCreateWithFlags(cudaStream_t *stream, unsigned flags)
{
    return cudaStreamCreateWithPriority(stream, flags, 0);
}

extern "C" cudaError_t cudaStreamCreate(cudaStream_t *stream)
{
    return cudaStreamCreateWithPriority(stream, 0, 0);
}

extern "C" cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest)
{
    *least = 0;
    *greatest = -5;
    return cudaSuccess;
}

extern "C" cudaError_t cudaStreamGetPriority(cudaStream_t stream, int *priority)
{
    Lock lock(streams_mutex);
    *priority = stream_of({current_device(), stream}).priority;
    return cudaSuccess;
}

extern "C" cudaError_t cudaStreamSynchronize(cudaStream_t stream)
{
    synchronize(queue_of(stream, __func__));
    return cudaSuccess;
}

extern "C" cudaError_t cudaDeviceSynchronize()
{
    open_context(__func__);
    synchronize_device(current_device());
    return cudaSuccess;
}

extern "C" cudaError_t cudaStreamQuery(cudaStream_t stream)
{
    const Queue queue = queue_of(stream, __func__);
    Lock lock(streams_mutex);
    return poll(stream_of(queue).clock, 0);
}

extern "C" cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned)
{
    const Queue queue = queue_of(stream, __func__);
    Lock lock(streams_mutex);
    stream_of(queue).clock.join(event->clock);
    return cudaSuccess;
}

extern "C" cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus *status)
{
    queue_of(stream, __func__);
    *status = cudaStreamCaptureStatusNone;
    return cudaSuccess;
}

extern "C" cudaError_t cudaStreamGetCaptureInfo(cudaStream_t, cudaStreamCaptureStatus *status,
                                                unsigned long long *, cudaGraph_t *,
                                                const cudaGraphNode_t **,
#if CUDART_VERSION >= 13000
                                                const cudaGraphEdgeData **,
#endif
                                                size_t *)
{
    *status = cudaStreamCaptureStatusNone;
    return cudaSuccess;
}

// Events

extern "C" cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned)
{
    open_context(__func__);
    *event = new CUevent_st;
    (*event)->device = current_device();
    return cudaSuccess;
}

extern "C" cudaError_t cudaEventCreate(cudaEvent_t *event)
{
    return cudaEventCreateWithFlags(event, 0);
}

extern "C" cudaError_t cudaEventDestroy(cudaEvent_t event)
{
    delete event;
    return cudaSuccess;
}

extern "C" cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t handle)
{
    Lock lock(streams_mutex);
    Stream &stream = stream_of({current_device(), handle});
    if (stream.device != event->device)
        return (cudaError_t)fail(cudaErrorInvalidResourceHandle);
    const double recorded_at = now();
    event->ready_at = recorded_at + setting("LAG", 1);
    if (is_idle)
        stream.clock.seconds = std::max(stream.clock.seconds, recorded_at);
    event->clock = stream.clock;
    return cudaSuccess;
}

extern "C" cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned)
{
    return cudaEventRecord(event, stream);
}

extern "C" cudaError_t cudaEventQuery(cudaEvent_t event)
{
    Lock lock(streams_mutex);
    check_beside_capture(__func__);
    if (poll(event->clock, event->ready_at) == cudaSuccess)
        return cudaSuccess;
    if (std::exchange(event->polled_after, launches_so_far) != launches_so_far)
        event->failed_polls = 0;
    if (++event->failed_polls < POLLS_OF_A_WAIT)
        return cudaErrorNotReady;

    // The host spins, as some of PyTorch's waits for NCCL do. Its peers need the core.
    const Clock clock = event->clock;
    auto has_ended = [&] { return finished_collectives >= clock.collective; };
    if (!collective_ended.wait_for(lock, PAUSE_OF_A_POLL, has_ended))
        return cudaErrorNotReady;
    learn(clock);
    return cudaSuccess;
}

extern "C" cudaError_t cudaEventSynchronize(cudaEvent_t event)
{
    Lock lock(streams_mutex);
    check_beside_capture(__func__);
    wait_for(lock, event->clock);
    return cudaSuccess;
}

extern "C" cudaError_t cudaEventElapsedTime(float *milliseconds, cudaEvent_t start, cudaEvent_t end)
{
    constexpr double RESOLUTION = 2e-6;
    Lock lock(streams_mutex);
    for (cudaEvent_t event : {start, end})
        if (poll(event->clock, event->ready_at) != cudaSuccess)
            return (cudaError_t)fail(cudaErrorNotReady);
    *milliseconds = (float)(1e3 * std::max(end->clock.seconds - start->clock.seconds, RESOLUTION));
    return cudaSuccess;
}

} // namespace mock
