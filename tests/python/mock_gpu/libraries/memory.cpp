// Device memory and pinned memory, and copies between them.
//
// Two ranges of addresses have the same layout. The first has the device pointers, and faults like
// a real one if the host reads it. The second has their bytes, and the pinned memory.
#include <cuda_runtime_api.h>
#include <pthread.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstring>
#include <map>
#include <mutex>
#include <vector>

#include "mock.h"

namespace mock
{
namespace
{
constexpr size_t RANGE = (size_t)1 << 44;
constexpr size_t GRANULE = 2 << 20;
constexpr int PINNED = -1; // in place of a device
// Host code reads only flags, sizes and offsets from the device.
constexpr size_t LARGEST_READ_OF_HOST_CODE = 64 << 10;

struct Block {
    size_t bytes;
    int device;
};

struct Pool {
    uint64_t bytes;
    uint64_t peak;
};

auto &memory_mutex = *new std::mutex;
auto &blocks = *new std::map<const char *, Block>;
std::atomic<char *> device_range;
size_t next_offset;
int64_t used[DEVICES];
Pool pools[DEVICES];
int64_t pinned_bytes;
int64_t pinned_peak;

const int memory_survives_fork = pthread_atfork(
    [] { memory_mutex.lock(); }, [] { memory_mutex.unlock(); }, [] { memory_mutex.unlock(); });

size_t capacity()
{
    cudaDeviceProp properties;
    cudaGetDeviceProperties(&properties, current_device());
    return properties.totalGlobalMem;
}

// Returns device addresses that were never used, so that a stale pointer meets no new block.
char *new_addresses(size_t bytes)
{
    std::lock_guard guard(memory_mutex);
    if (!device_range) {
        const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
        char *start = (char *)mmap(nullptr, 2 * RANGE, PROT_NONE, flags, -1, 0);
        if (start == MAP_FAILED || mprotect(start + RANGE, RANGE, PROT_READ | PROT_WRITE))
            die("cannot map 32 TiB of addresses; see ulimit -v and vm.overcommit_memory");
        madvise(start, 2 * RANGE, MADV_DONTDUMP);
        madvise(start, 2 * RANGE, MADV_NOHUGEPAGE);
        device_range = start;
    }
    char *start = device_range + next_offset;
    next_offset += (bytes / GRANULE + 1) * GRANULE;
    if (next_offset > RANGE)
        die("the program has allocated more than the mock's 16 TiB in all");
    return start;
}

void add_block(const void *start, size_t bytes, int device)
{
    std::lock_guard guard(memory_mutex);
    blocks[(const char *)start] = {bytes, device};
    if (device == PINNED) {
        pinned_bytes += (int64_t)bytes;
        pinned_peak = std::max(pinned_peak, pinned_bytes);
    }
}

// Returns the block that starts at `start`, or one of no bytes.
Block remove_block(const void *start)
{
    synchronize_device(current_device());
    std::lock_guard guard(memory_mutex);
    auto node = blocks.extract((const char *)start);
    if (!node)
        return {};
    const Block block = node.mapped();
    (block.device == PINNED ? pinned_bytes : used[block.device]) -= (int64_t)block.bytes;
    return block;
}

// Returns the block that contains `pointer`, or one of no bytes.
Block block_around(const void *pointer)
{
    std::lock_guard guard(memory_mutex);
    auto found = blocks.upper_bound((const char *)pointer);
    if (found == blocks.begin())
        return {};
    const auto &[start, block] = *--found;
    return pointer < start + block.bytes ? block : Block{};
}

bool is_peak(cudaMemPoolAttr name)
{
    return name == cudaMemPoolAttrReservedMemHigh || name == cudaMemPoolAttrUsedMemHigh;
}

bool is_zero(const char *start, size_t bytes)
{
    return !bytes || (!*start && !memcmp(start, start + 1, bytes - 1));
}
} // namespace

bool is_on_device(const void *pointer)
{
    return device_range && (uintptr_t)pointer - (uintptr_t)device_range.load() < RANGE;
}

bool is_pinned(const void *pointer)
{
    return block_around(pointer).device == PINNED;
}

char *on_host(const void *pointer)
{
    return (char *)pointer + (is_on_device(pointer) ? RANGE : 0);
}

bool reserve(int device, int64_t bytes)
{
    const int64_t limit = (int64_t)capacity();
    std::lock_guard guard(memory_mutex);
    if (used[device] + bytes > limit)
        return false;
    used[device] += bytes;
    return true;
}

void clear(char *start, size_t bytes)
{
    const size_t page = getpagesize();
    const size_t head = std::min(bytes, -(uintptr_t)start % page);
    const size_t pages = (bytes - head) / page * page;
    memset(start, 0, head);
    madvise(start + head, pages, MADV_DONTNEED);
    memset(start + head + pages, 0, bytes - head - pages);
}

bool is_clear(const char *start, size_t bytes)
{
    // Reading a page would map it, so only those in RAM are read.
    const size_t page = getpagesize();
    const char *end = start + bytes;
    const char *first = start - (uintptr_t)start % page;
    std::vector<unsigned char> is_in_ram((end - first + page - 1) / page);
    if (mincore((void *)first, end - first, is_in_ram.data()))
        return is_zero(start, bytes);
    for (size_t i = 0; i < is_in_ram.size(); i++) {
        const char *low = std::max(start, first + i * page);
        const char *high = std::min(end, first + (i + 1) * page);
        if ((is_in_ram[i] & 1) && !is_zero(low, high - low))
            return false;
    }
    return true;
}

extern "C" int64_t mock_gpu_pinned_peak()
{
    std::lock_guard guard(memory_mutex);
    return pinned_peak;
}

// Allocation

extern "C" cudaError_t cudaMalloc(void **pointer, size_t bytes)
{
    open_context(__func__);
    if (!reserve(current_device(), (int64_t)bytes))
        return (cudaError_t)fail(cudaErrorMemoryAllocation);
    *pointer = new_addresses(bytes);
    add_block(*pointer, bytes, current_device());
    return cudaSuccess;
}

extern "C" cudaError_t cudaHostAlloc(void **pointer, size_t bytes, unsigned)
{
    open_context(__func__);
    *pointer = on_host(new_addresses(bytes));
    add_block(*pointer, bytes, PINNED);
    return cudaSuccess;
}

extern "C" cudaError_t cudaMallocHost(void **pointer, size_t bytes)
{
    return cudaHostAlloc(pointer, bytes, 0);
}

extern "C" cudaError_t cudaFree(void *pointer)
{
    open_context(__func__);
    if (!pointer)
        return cudaSuccess;
    const Block block = remove_block(pointer);
    if (!block.bytes)
        return (cudaError_t)fail(cudaErrorInvalidValue);
    clear(on_host(pointer), block.bytes);
    return cudaSuccess;
}

extern "C" cudaError_t cudaFreeHost(void *pointer)
{
    return cudaFree(pointer);
}

extern "C" cudaError_t cudaHostRegister(void *pointer, size_t bytes, unsigned)
{
    open_context(__func__);
    if (is_pinned(pointer))
        return (cudaError_t)fail(cudaErrorHostMemoryAlreadyRegistered);
    add_block(pointer, bytes, PINNED);
    return cudaSuccess;
}

extern "C" cudaError_t cudaHostUnregister(void *pointer)
{
    if (!remove_block(pointer).bytes)
        return (cudaError_t)fail(cudaErrorHostMemoryNotRegistered);
    return cudaSuccess;
}

extern "C" cudaError_t cudaMemGetInfo(size_t *free_bytes, size_t *total_bytes)
{
    open_context(__func__);
    *total_bytes = capacity();
    std::lock_guard guard(memory_mutex);
    *free_bytes = *total_bytes - used[current_device()];
    return cudaSuccess;
}

extern "C" cudaError_t cudaPointerGetAttributes(cudaPointerAttributes *result, const void *pointer)
{
    const Block block = block_around(pointer);
    *result = {};
    result->type = cudaMemoryTypeUnregistered;
    result->device = cudaInvalidDeviceId;
    if (block.bytes) {
        result->type = block.device == PINNED ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
        result->device = block.device == PINNED ? current_device() : block.device;
        result->devicePointer = result->hostPointer = (void *)pointer;
    }
    return cudaSuccess;
}

// The driver's virtual memory, for `expandable_segments:True`. A handle is the size of its memory.

extern "C" int cuMemGetAllocationGranularity(size_t *granularity, const void *, int)
{
    *granularity = GRANULE;
    return 0;
}

extern "C" int cuMemAddressReserve(char **start, size_t bytes, size_t, char *, unsigned long long)
{
    *start = new_addresses(bytes);
    add_block(*start, bytes, current_device());
    return 0;
}

extern "C" int cuMemCreate(size_t *handle, size_t bytes, const void *, unsigned long long)
{
    *handle = bytes;
    return reserve(current_device(), (int64_t)bytes) ? 0 : cudaErrorMemoryAllocation;
}

extern "C" int cuMemRelease(size_t handle)
{
    reserve(current_device(), -(int64_t)handle);
    return 0;
}

// The driver's pool, for `backend:cudaMallocAsync`. It gives memory back at once. A free counts as
// a write, since real work on its stream may then get the same addresses.

extern "C" cudaError_t cudaMallocAsync(void **pointer, size_t bytes, cudaStream_t)
{
    if (const cudaError_t error = cudaMalloc(pointer, bytes))
        return error;
    std::lock_guard guard(memory_mutex);
    Pool &pool = pools[current_device()];
    pool.bytes += bytes;
    pool.peak = std::max(pool.peak, pool.bytes);
    return cudaSuccess;
}

extern "C" cudaError_t cudaFreeAsync(void *pointer, cudaStream_t stream)
{
    const Block block = block_around(pointer);
    const Queue queue{block.device, stream};
    enqueue(queue);
    access(queue, pointer, block.bytes, true, __func__);
    clear(on_host(pointer), block.bytes);
    std::lock_guard guard(memory_mutex);
    blocks.erase((const char *)pointer);
    used[block.device] -= (int64_t)block.bytes;
    pools[block.device].bytes -= block.bytes;
    return cudaSuccess;
}

extern "C" cudaError_t cudaDeviceGetDefaultMemPool(cudaMemPool_t *pool, int device)
{
    *pool = (cudaMemPool_t)&pools[device];
    return cudaSuccess;
}

extern "C" cudaError_t cudaMemPoolGetAttribute(cudaMemPool_t pool, cudaMemPoolAttr name, void *to)
{
    std::lock_guard guard(memory_mutex);
    *(uint64_t *)to = is_peak(name) ? ((Pool *)pool)->peak : ((Pool *)pool)->bytes;
    return cudaSuccess;
}

extern "C" cudaError_t cudaMemPoolSetAttribute(cudaMemPool_t pool, cudaMemPoolAttr name, void *)
{
    std::lock_guard guard(memory_mutex);
    if (is_peak(name))
        ((Pool *)pool)->peak = ((Pool *)pool)->bytes;
    return cudaSuccess;
}

// Copies

extern "C" cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t bytes, cudaMemcpyKind,
                                       cudaStream_t stream)
{
    open_context(__func__);
    const Queue queue{current_device(), stream};
    if (!HostCodeOnly::is_on()) {
        enqueue(queue);
        access(queue, from, bytes, false, __func__);
        access(queue, to, bytes, true, __func__);
    }
    const bool is_download = is_on_device(from) && !is_on_device(to);
    const bool is_upload = is_on_device(to) && !is_on_device(from);
    if (is_download || is_upload)
        count(is_upload ? "h2d" : "d2h", (int64_t)bytes);
    // With pageable memory, a download always waits for the stream, and an upload may.
    if (is_download && !is_pinned(to))
        synchronize(queue);
    if (is_upload && !is_pinned(from))
        count_wait(queue);

    if (HostCodeOnly::is_on() && (!is_download || bytes > LARGEST_READ_OF_HOST_CODE))
        return cudaSuccess;
    DeviceWork work;
    if (is_on_device(from) && is_on_device(to) && is_clear(on_host(from), bytes))
        clear(on_host(to), bytes);
    else
        memmove(on_host(to), on_host(from), bytes);
    return cudaSuccess;
}

extern "C" cudaError_t cudaMemcpy(void *to, const void *from, size_t bytes, cudaMemcpyKind kind)
{
    cudaMemcpyAsync(to, from, bytes, kind, nullptr);
    return cudaStreamSynchronize(nullptr);
}

extern "C" cudaError_t cudaMemsetAsync(void *start, int value, size_t bytes, cudaStream_t stream)
{
    if (HostCodeOnly::is_on())
        return cudaSuccess;
    const Queue queue{current_device(), stream};
    enqueue(queue);
    access(queue, start, bytes, true, __func__);
    memset(on_host(start), value, bytes);
    return cudaSuccess;
}

extern "C" cudaError_t cudaMemset(void *start, int value, size_t bytes)
{
    return cudaMemsetAsync(start, value, bytes, nullptr);
}

} // namespace mock
