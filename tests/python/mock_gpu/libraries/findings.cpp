// Settings, counters, and the faults that the mock finds in a program.
#include <dlfcn.h>
#include <pthread.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <map>
#include <mutex>

#include "mock.h"

namespace mock
{
namespace
{
constexpr int PRINTED_FINDINGS = 6;
constexpr int RECORDED_FINDINGS = 100;
constexpr int FAULT_STATUS = 70;

// State is never destroyed, since PyTorch's threads and destructors call CUDA until the very end.
auto &counters_mutex = *new std::mutex;
auto &counters = *new std::map<std::string, int64_t>;

const int counters_survive_fork =
    pthread_atfork([] { counters_mutex.lock(); }, [] { counters_mutex.unlock(); },
                   [] { counters_mutex.unlock(); });

void print_python_stack()
{
    auto thread_state = (void *(*)())dlsym(RTLD_DEFAULT, "PyGILState_GetThisThreadState");
    auto dump = (void (*)(int, void *))dlsym(RTLD_DEFAULT, "_Py_DumpTraceback");
    if (thread_state && dump && thread_state())
        dump(STDERR_FILENO, thread_state());
}
} // namespace

double setting(const char *name, double fallback)
{
    const std::string variable = std::string("MOCK_GPU_") + name;
    const char *text = getenv(variable.c_str());
    if (!text)
        return fallback;
    char *end = nullptr;
    const double value = strtod(text, &end);
    if (end == text || *end || value < 0)
        die(variable + " is \"" + text + "\", but must be a number of at least 0");
    return value;
}

int own_rank()
{
    const char *rank = getenv("RANK");
    return rank ? (int)strtol(rank, nullptr, 10) : 0;
}

void count(const std::string &counter, int64_t amount)
{
    std::lock_guard guard(counters_mutex);
    counters[counter] += amount;
}

extern "C" int64_t mock_gpu_counter(const char *name)
{
    std::lock_guard guard(counters_mutex);
    return counters[name];
}

void report(const std::string &finding)
{
    count("findings");
    const int64_t number = mock_gpu_counter("findings");
    const std::string line = "rank " + std::to_string(own_rank()) + ": " + finding + "\n";
    if (number <= PRINTED_FINDINGS) {
        fprintf(stderr, "mock GPU, %s", line.c_str());
        print_python_stack();
    }
    const char *path = getenv("MOCK_GPU_FINDINGS");
    if (FILE *file = path && number <= RECORDED_FINDINGS ? fopen(path, "ae") : nullptr) {
        fputs(line.c_str(), file);
        fclose(file);
    }
}

extern "C" void mock_gpu_report(const char *finding)
{
    report(finding);
}

void die(const std::string &finding)
{
    report(finding);
    _exit(FAULT_STATUS);
}

} // namespace mock
