// Records the work of a process, one JSON object to a line. `mock_gpu.tracing` reads it.
#include <atomic>
#include <ctime>
#include <mutex>

#include "mock.h"

namespace mock
{
namespace
{
auto &trace_mutex = *new std::mutex;
auto &entries = *new std::string;
std::atomic<bool> is_recording;
std::atomic<int> traces;
// The CPU time of the threads that launch work, less that of the mock.
std::atomic<int64_t> host_nanoseconds;

thread_local int trace_of_thread; // in which `measured_until` was set
thread_local int64_t measured_until;
thread_local int device_work_depth;

void measure_host(bool has_worked)
{
    timespec time;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
    const int64_t nanoseconds = time.tv_sec * 1000000000 + time.tv_nsec;
    if (has_worked && trace_of_thread == traces)
        host_nanoseconds += nanoseconds - measured_until;
    measured_until = nanoseconds;
    trace_of_thread = traces;
}
} // namespace

DeviceWork::DeviceWork()
{
    if (!device_work_depth++ && is_recording)
        measure_host(true);
}

DeviceWork::~DeviceWork()
{
    if (!--device_work_depth && is_recording)
        measure_host(false);
}

bool is_tracing()
{
    return is_recording;
}

void trace(const std::string &name, const std::string &members)
{
    DeviceWork work;
    std::lock_guard guard(trace_mutex);
    entries += "{\"name\":\"" + name + "\",\"host_seconds\":" + std::to_string(host_nanoseconds);
    entries += "e-9" + (members.empty() ? "" : "," + members) + "}\n";
}

extern "C" void mock_gpu_begin_trace()
{
    std::lock_guard guard(trace_mutex);
    entries.clear();
    host_nanoseconds = 0;
    traces++;
    measure_host(false);
    is_recording = true;
}

extern "C" const char *mock_gpu_end_trace()
{
    std::lock_guard guard(trace_mutex);
    is_recording = false;
    return entries.c_str();
}

} // namespace mock
