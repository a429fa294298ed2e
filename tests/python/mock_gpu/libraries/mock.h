// What the files of the mock libraries offer to each other, to operators.cpp and to Python.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>

namespace mock
{

// Settings and findings (findings.cpp)

// Returns the environment variable MOCK_GPU_<name>. It is read at each use, so that a forked
// process can still choose its GPU. Do not call it where NCCL's watchdog or the thread for
// collectives runs, since getenv() can crash while Python's main thread calls setenv().
double setting(const char *name, double fallback);
int own_rank();

// Prints a fault of the program with its Python stack, and appends it to $MOCK_GPU_FINDINGS.
void report(const std::string &finding);
// Reports a fault after which real GPUs would hang, and ends the process.
[[noreturn]] void die(const std::string &finding);

void count(const std::string &counter, int64_t amount = 1);

// Devices (devices.cpp)

constexpr int DEVICES = 8;

int current_device();
// Returns the number in its node of the GPU that this process calls `device`.
int physical_device(int device);
int own_node();
// As in CUDA 12 and later, any use of the current device opens a context there.
void open_context(const char *call);
// Sets the error that cudaGetLastError() returns, and returns it.
int fail(int error);

// Memory (memory.cpp)

// Device pointers fault on the host. Returns where their bytes lie; other pointers stay the same.
char *on_host(const void *pointer);
bool is_on_device(const void *pointer);
bool is_pinned(const void *pointer);
// Takes memory of a device, as a library does for itself. Negative sizes give it back.
bool reserve(int device, int64_t bytes);

// Tensors without values are zeros on pages that take no RAM. Both take host addresses.
void clear(char *start, size_t bytes);
bool is_clear(const char *start, size_t bytes);

// Streams (streams.cpp)

// A stream as a caller names it. The default stream's handle is the same for all devices.
struct Queue {
    int device;
    void *handle;
};

int device_of(Queue queue);
// Adds work that the caller is about to do, and waits for the collectives that precede it.
void enqueue(Queue queue);
void wait_for_collectives(Queue queue);
void synchronize(Queue queue);
void synchronize_device(int device);
// Counts a wait of the host that CUDA may or may not make.
void count_wait(Queue queue);
// Notes that the stream's latest work reads or writes these bytes, and reports a race.
void access(Queue queue, const void *start, size_t bytes, bool writes, const std::string &name);
// Hides the result of a copy to pinned memory until the host has seen the copy end.
void arrive_late(Queue queue, char *start, size_t bytes);

// Collectives are numbered in the order of their launches, and end in that order.
uint64_t new_collective();
void enqueue_collective(Queue queue, uint64_t number, double seconds);
void finish_collective(uint64_t number);
bool is_hung();

// Returns the members "stream" and "clock" of a trace's entry.
std::string describe(Queue queue);

// Kernels (kernels.cpp)

// While one lives, this thread runs the host code of a real CUDA kernel, whose results
// operators.cpp computes afterwards. Its launches, and its writes to the device, do nothing.
class HostCodeOnly
{
  public:
    explicit HostCodeOnly(bool on);
    ~HostCodeOnly();
    static bool is_on();

  private:
    bool before;
};

// Whether PyTorch has last told cuBLAS, in this thread, to multiply float32 as TF32.
bool uses_tf32();

// The trace (trace.cpp)

bool is_tracing();
// Adds an entry. `members` are further members of its JSON object.
void trace(const std::string &name, const std::string &members);

// While one lives, this thread does a GPU's work, which does not count as the host's time.
class DeviceWork
{
  public:
    DeviceWork();
    ~DeviceWork();
};

} // namespace mock
