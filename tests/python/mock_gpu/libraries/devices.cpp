// The GPUs of a node, their properties and contexts, in the CUDA runtime, the driver and NVML.
#include <cuda_runtime_api.h>
#include <dlfcn.h>

#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <vector>

#include "mock.h"

namespace mock
{
namespace
{
struct Model {
    const char *name;
    int multiprocessors;
    int threads;    // of a multiprocessor
    int shared_kib; // the most that a block can ask for
};

// By compute capability.
const auto &MODELS = *new std::map<int, Model>{
    {75, {"T4", 40, 1024, 64}},    {80, {"A100", 108, 2048, 163}}, {86, {"A10", 72, 1536, 99}},
    {89, {"L40S", 142, 1536, 99}}, {90, {"H100", 132, 2048, 227}}, {100, {"B200", 148, 2048, 227}},
};

thread_local int selected_device;
thread_local int last_error;
std::atomic<bool> has_context[DEVICES];

std::vector<int> visible_devices()
{
    const char *list = getenv("CUDA_VISIBLE_DEVICES");
    const char *next = list ? list : "0,1,2,3,4,5,6,7";
    std::vector<int> devices;
    for (char *end = nullptr; devices.size() < DEVICES; next = end + (*end == ',')) {
        const long device = strtol(next, &end, 10);
        if (end == next || device < 0 || device >= DEVICES)
            break;
        devices.push_back((int)device);
    }
    return devices;
}

cudaDeviceProp properties_of(int device)
{
    const int capability = (int)setting("CAPABILITY", 90);
    if (!MODELS.count(capability))
        die("MOCK_GPU_CAPABILITY must be 75, 80, 86, 89, 90 or 100");
    const Model &model = MODELS.at(capability);

    cudaDeviceProp p{};
    snprintf(p.name, sizeof p.name, "NVIDIA %s (mock)", model.name);
    p.uuid.bytes[14] = (char)own_node();
    p.uuid.bytes[15] = (char)(physical_device(device) + 1);
    p.pciBusID = physical_device(device);
    p.major = capability / 10;
    p.minor = capability % 10;
    p.totalGlobalMem = (size_t)setting("MEMORY_MIB", 81559) << 20;
    p.totalConstMem = 65536;
    p.l2CacheSize = 50 << 20;
    p.memoryBusWidth = 5120;
    p.multiProcessorCount = (int)setting("MULTIPROCESSORS", model.multiprocessors);
    p.maxThreadsPerMultiProcessor = model.threads;
    p.maxBlocksPerMultiProcessor = 32;
    p.regsPerMultiprocessor = p.regsPerBlock = 65536;
    p.sharedMemPerBlock = 48 << 10;
    p.sharedMemPerBlockOptin = model.shared_kib << 10;
    p.sharedMemPerMultiprocessor = (model.shared_kib + 1) << 10;
    p.warpSize = 32;
    p.maxThreadsPerBlock = p.maxThreadsDim[0] = p.maxThreadsDim[1] = 1024;
    p.maxThreadsDim[2] = 64;
    p.maxGridSize[0] = INT32_MAX;
    p.maxGridSize[1] = p.maxGridSize[2] = 65535;
    p.unifiedAddressing = p.cooperativeLaunch = p.concurrentKernels = 1;
    p.streamPrioritiesSupported = 1;
    return p;
}

void *driver_function(const char *name)
{
    int (*succeed)() = [] { return 0; };
    void *function = dlsym(RTLD_DEFAULT, name);
    return function ? function : (void *)succeed;
}
} // namespace

int current_device()
{
    return selected_device;
}

int physical_device(int device)
{
    const std::vector<int> devices = visible_devices();
    return (size_t)device < devices.size() ? devices[device] : device;
}

int own_node()
{
    const char *node = getenv("GROUP_RANK"); // as torchrun calls it
    return (int)setting("NODE", node ? strtod(node, nullptr) : 0);
}

int fail(int error)
{
    return last_error = error;
}

void open_context(const char *call)
{
    if (has_context[selected_device].exchange(true))
        return;
    const char *own = getenv("LOCAL_RANK");
    if (own && visible_devices().size() > 1 && strtol(own, nullptr, 10) != selected_device)
        report(std::string(call) + " opens a context on GPU " + std::to_string(selected_device) +
               ", which is another rank's");
}

// The runtime

extern "C" cudaError_t cudaGetDeviceCount(int *count)
{
    *count = (int)visible_devices().size();
    return *count ? cudaSuccess : (cudaError_t)fail(cudaErrorNoDevice);
}

extern "C" cudaError_t cudaGetDevice(int *device)
{
    *device = selected_device;
    return cudaSuccess;
}

extern "C" cudaError_t cudaSetDevice(int device)
{
    // NCCL's watchdog selects a GPU that is in use, and must not read the environment.
    const bool is_in_use = device >= 0 && device < DEVICES && has_context[device];
    if (!is_in_use && (size_t)device >= visible_devices().size())
        return (cudaError_t)fail(cudaErrorInvalidDevice);
    selected_device = device;
    open_context(__func__);
    return cudaSuccess;
}

extern "C" cudaError_t cudaDriverGetVersion(int *version)
{
    *version = CUDART_VERSION;
    return cudaSuccess;
}

extern "C" cudaError_t cudaRuntimeGetVersion(int *version)
{
    return cudaDriverGetVersion(version);
}

extern "C" cudaError_t cudaPeekAtLastError()
{
    return (cudaError_t)last_error;
}

extern "C" cudaError_t cudaGetLastError()
{
    const cudaError_t error = cudaPeekAtLastError();
    last_error = cudaSuccess;
    return error;
}

extern "C" const char *cudaGetErrorString(cudaError_t error)
{
    switch (error) {
    case cudaSuccess:
        return "no error";
    case cudaErrorMemoryAllocation:
        return "out of memory";
    case cudaErrorInvalidConfiguration:
        return "invalid configuration argument";
    case cudaErrorInvalidDevice:
        return "invalid device ordinal";
    case cudaErrorInvalidResourceHandle:
        return "invalid resource handle";
    case cudaErrorNotReady:
        return "device not ready";
    default:
        return "invalid argument";
    }
}

extern "C" const char *cudaGetErrorName(cudaError_t error)
{
    return cudaGetErrorString(error);
}

extern "C" cudaError_t cudaGetDeviceProperties(cudaDeviceProp *properties, int device)
{
    *properties = properties_of(device);
    return cudaSuccess;
}

extern "C" cudaError_t cudaDeviceGetAttribute(int *value, cudaDeviceAttr attribute, int device)
{
    const cudaDeviceProp p = properties_of(device);
    std::map<cudaDeviceAttr, size_t> known = {
        {cudaDevAttrComputeCapabilityMajor, p.major},
        {cudaDevAttrComputeCapabilityMinor, p.minor},
        {cudaDevAttrClockRate, 1980000},
        {cudaDevAttrMemoryClockRate, 2619000},
        {cudaDevAttrL2CacheSize, p.l2CacheSize},
        {cudaDevAttrTotalConstantMemory, p.totalConstMem},
        {cudaDevAttrMultiProcessorCount, p.multiProcessorCount},
        {cudaDevAttrMaxThreadsPerMultiProcessor, p.maxThreadsPerMultiProcessor},
        {cudaDevAttrMaxBlocksPerMultiprocessor, p.maxBlocksPerMultiProcessor},
        {cudaDevAttrMaxRegistersPerMultiprocessor, p.regsPerMultiprocessor},
        {cudaDevAttrMaxSharedMemoryPerMultiprocessor, p.sharedMemPerMultiprocessor},
        {cudaDevAttrMaxSharedMemoryPerBlock, p.sharedMemPerBlock},
        {cudaDevAttrMaxSharedMemoryPerBlockOptin, p.sharedMemPerBlockOptin},
        {cudaDevAttrWarpSize, p.warpSize},
        {cudaDevAttrMaxThreadsPerBlock, p.maxThreadsPerBlock},
        {cudaDevAttrMaxBlockDimX, p.maxThreadsDim[0]},
        {cudaDevAttrMaxBlockDimY, p.maxThreadsDim[1]},
        {cudaDevAttrMaxBlockDimZ, p.maxThreadsDim[2]},
        {cudaDevAttrMaxGridDimX, p.maxGridSize[0]},
        {cudaDevAttrMaxGridDimY, p.maxGridSize[1]},
        {cudaDevAttrMaxGridDimZ, p.maxGridSize[2]},
    };
    *value = (int)known[attribute];
    return cudaSuccess;
}

extern "C" cudaError_t cudaDeviceGetPCIBusId(char *text, int size, int device)
{
    snprintf(text, size, "0000:%02x:00.0", physical_device(device));
    return cudaSuccess;
}

extern "C" cudaError_t cudaDeviceCanAccessPeer(int *can_access, int, int)
{
    *can_access = 0;
    return cudaSuccess;
}

#if CUDART_VERSION >= 12050
extern "C" cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned,
                                                        unsigned long long,
                                                        cudaDriverEntryPointQueryResult *result)
{
    *function = driver_function(name);
    if (result)
        *result = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}
#endif

#if CUDART_VERSION < 13000
extern "C" cudaError_t cudaGetDriverEntryPoint(const char *name, void **function,
                                               unsigned long long,
                                               cudaDriverEntryPointQueryResult *result)
{
    *function = driver_function(name);
    if (result)
        *result = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}
#endif

// The driver. A context is the address of its flag.

extern "C" int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active)
{
    *flags = 0;
    *is_active = has_context[device];
    return 0;
}

extern "C" int cuDevicePrimaryCtxRetain(void **context, int device)
{
    const int before = selected_device;
    selected_device = device;
    open_context(__func__);
    selected_device = before;
    *context = &has_context[device];
    return 0;
}

extern "C" int cuCtxGetCurrent(void **context)
{
    *context = has_context[selected_device] ? &has_context[selected_device] : nullptr;
    return 0;
}

extern "C" int cuDeviceGet(int *device, int number)
{
    *device = number;
    return 0;
}

extern "C" int cuDeviceGetCount(int *count)
{
    return cudaGetDeviceCount(count);
}

extern "C" int cuDriverGetVersion(int *version)
{
    return cudaDriverGetVersion(version);
}

extern "C" int cuDeviceGetAttribute(int *value, cudaDeviceAttr attribute, int device)
{
    return cudaDeviceGetAttribute(value, attribute, device);
}

extern "C" int cuGetErrorString(cudaError_t error, const char **text)
{
    *text = cudaGetErrorString(error);
    return 0;
}

// NVRTC, which is the real one, would keep its results in the driver's cache.
extern "C" int cuGetExportTable(const void **table, const void *)
{
    *table = nullptr;
    return cudaErrorNotSupported;
}

// NVML

extern "C" int nvmlDeviceGetCount_v2(unsigned *count)
{
    *count = DEVICES;
    return 0;
}

extern "C" int nvmlDeviceGetComputeRunningProcesses(void *, unsigned *count, void *)
{
    *count = 0;
    return 0;
}

} // namespace mock
