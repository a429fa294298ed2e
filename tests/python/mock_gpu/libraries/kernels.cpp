// Launches of kernels, and the libraries of kernels. They check and count, but compute nothing.
// build.py adds a stub that returns success for every other function that PyTorch imports.
#include <cuda_runtime_api.h>
#include <cudnn_version.h>

#include <cstring>

#include "mock.h"

namespace mock
{
namespace
{
struct Configuration {
    dim3 grid;
    dim3 block;
    size_t shared_bytes;
    void *stream;
};

thread_local Configuration pushed;
thread_local bool is_host_code_only;
thread_local bool is_tf32;
char any_descriptor; // PyTorch only checks that a handle is not null

void check_caller()
{
    if (!is_host_code_only)
        report("a kernel outside PyTorch's operators computes nothing on the mock, as those of "
               "Triton, Inductor and extensions");
}

int new_descriptor(void **descriptor)
{
    *descriptor = &any_descriptor;
    return 0;
}
} // namespace

HostCodeOnly::HostCodeOnly(bool on) : before(is_host_code_only)
{
    is_host_code_only = on;
}

HostCodeOnly::~HostCodeOnly()
{
    is_host_code_only = before;
}

bool HostCodeOnly::is_on()
{
    return is_host_code_only;
}

bool uses_tf32()
{
    return is_tf32;
}

// What nvcc makes of `kernel<<<grid, block>>>()`

extern "C" void **__cudaRegisterFatBinary(void *)
{
    static void *handle;
    return &handle;
}

extern "C" unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared, void *stream)
{
    pushed = {grid, block, shared, stream};
    return 0;
}

extern "C" int __cudaPopCallConfiguration(dim3 *grid, dim3 *block, size_t *shared, void **stream)
{
    *grid = pushed.grid;
    *block = pushed.block;
    *shared = pushed.shared_bytes;
    *stream = pushed.stream;
    return 0;
}

extern "C" int __cudaGetKernel(const void **kernel, const void *function)
{
    *kernel = function;
    return 0;
}

extern "C" cudaError_t cudaLaunchKernel(const void *, dim3 grid, dim3 block, void **, size_t,
                                        cudaStream_t stream)
{
    open_context(__func__);
    check_caller();
    if (device_of({current_device(), stream}) != current_device())
        return (cudaError_t)fail(cudaErrorInvalidResourceHandle);
    const unsigned threads = block.x * block.y * block.z;
    const bool is_empty = !threads || !grid.x || !grid.y || !grid.z;
    if (is_empty || threads > 1024 || grid.x > INT32_MAX || grid.y > 65535 || grid.z > 65535)
        return (cudaError_t)fail(cudaErrorInvalidConfiguration);
    return cudaSuccess;
}

extern "C" int __cudaLaunchKernel(const void *kernel, dim3 grid, dim3 block, void **arguments,
                                  size_t shared, cudaStream_t stream)
{
    return cudaLaunchKernel(kernel, grid, block, arguments, shared, stream);
}

extern "C" cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t *launch, const void *kernel,
                                           void **arguments)
{
    return cudaLaunchKernel(kernel, launch->gridDim, launch->blockDim, arguments,
                            launch->dynamicSmemBytes, launch->stream);
}

extern "C" int cuLaunchKernel()
{
    check_caller();
    return 0;
}

extern "C" int cuLaunchKernelEx()
{
    return cuLaunchKernel();
}

extern "C" cudaError_t cudaFuncGetAttributes(cudaFuncAttributes *attributes, const void *)
{
    cudaDeviceProp device;
    cudaGetDeviceProperties(&device, current_device());
    *attributes = {};
    attributes->maxThreadsPerBlock = device.maxThreadsPerBlock;
    attributes->maxDynamicSharedSizeBytes = (int)device.sharedMemPerBlockOptin;
    attributes->numRegs = 32;
    // PyTorch has no code for an L40S, which therefore runs that of an A10. CUB checks this.
    int capability = 10 * device.major + device.minor;
    attributes->ptxVersion = attributes->binaryVersion = capability == 89 ? 86 : capability;
    return cudaSuccess;
}

extern "C" cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessor(int *blocks, const void *, int,
                                                                     size_t)
{
    *blocks = 2;
    return cudaSuccess;
}

extern "C" cudaError_t
cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *blocks, const void *kernel, int threads,
                                                       size_t shared, unsigned)
{
    return cudaOccupancyMaxActiveBlocksPerMultiprocessor(blocks, kernel, threads, shared);
}

// cuBLAS

extern "C" int cublasCreate_v2(void **handle)
{
    open_context(__func__);
    *handle = new char; // PyTorch keeps a workspace for each
    return 0;
}

extern "C" int cublasSetMathMode(void *, int mode)
{
    constexpr int TF32_TENSOR_OP_MATH = 3;
    is_tf32 = mode == TF32_TENSOR_OP_MATH;
    return 0;
}

extern "C" int cublasGetMathMode(void *, int *mode)
{
    *mode = 0;
    return 0;
}

extern "C" int cublasGetPointerMode_v2(void *, int *mode)
{
    *mode = 0;
    return 0;
}

extern "C" size_t cublasLtGetVersion()
{
    return (size_t)CUDART_VERSION * 10;
}

extern "C" int cublasLtMatmulDescCreate(void **descriptor, int compute_type, int)
{
    constexpr int COMPUTE_32F_FAST_TF32 = 77;
    is_tf32 = compute_type == COMPUTE_32F_FAST_TF32;
    return new_descriptor(descriptor);
}

extern "C" int cublasLtMatmulPreferenceCreate(void **descriptor)
{
    return new_descriptor(descriptor);
}

extern "C" int cublasLtMatrixLayoutCreate(void **descriptor, int, uint64_t, uint64_t, int64_t)
{
    return new_descriptor(descriptor);
}

extern "C" int cublasLtMatmulAlgoGetHeuristic(void *, void *, void *, void *, void *, void *,
                                              void *, int, void *results, int *count)
{
    constexpr size_t RESULT_BYTES = 96;
    memset(results, 0, RESULT_BYTES);
    *count = 1;
    return 0;
}

// cuFFT

extern "C" int cufftXtMakePlanMany(int, int, long long *, long long *, long long, long long, int,
                                   long long *, long long, long long, int, long long,
                                   size_t *workspace_bytes, int)
{
    *workspace_bytes = 0;
    return 0;
}

// cuDNN. Its frontend is compiled into PyTorch, and runs. The backend accepts every plan.

extern "C" int cudnnCreate(void **handle)
{
    open_context(__func__);
    *handle = new char;
    return 0;
}

extern "C" size_t cudnnGetVersion()
{
    return CUDNN_VERSION;
}

extern "C" size_t cudnnGetCudartVersion()
{
    return CUDART_VERSION;
}

extern "C" int cudnnGetProperty(libraryPropertyType property, int *value)
{
    const int parts[] = {CUDNN_MAJOR, CUDNN_MINOR, CUDNN_PATCHLEVEL};
    *value = parts[property];
    return 0;
}

extern "C" int cudnnGetStream(void *, void **stream)
{
    *stream = nullptr;
    return 0;
}

extern "C" const char *cudnnGetErrorString(int)
{
    return "an error of the mock cuDNN";
}

extern "C" void cudnnGetLastErrorString(char *text, size_t)
{
    *text = 0;
}

extern "C" int cudnnGetBatchNormalizationForwardTrainingExWorkspaceSize(void *, int, int, void *,
                                                                        void *, void *, void *,
                                                                        void *, size_t *bytes)
{
    *bytes = 0;
    return 0;
}

extern "C" int cudnnGetBatchNormalizationTrainingExReserveSpaceSize(void *, int, int, void *,
                                                                    void *, size_t *bytes)
{
    *bytes = 0;
    return 0;
}

extern "C" int cudnnGetBatchNormalizationBackwardExWorkspaceSize(void *, int, int, void *, void *,
                                                                 void *, void *, void *, void *,
                                                                 void *, size_t *bytes)
{
    *bytes = 0;
    return 0;
}

extern "C" int cudnnBackendCreateDescriptor(int type, void **descriptor)
{
    constexpr int EXECUTION_PLAN = 5;
    if (type == EXECUTION_PLAN) {
        count("cudnn_plans");
        if (is_tracing())
            trace("cudnn_plan", "");
    }
    return new_descriptor(descriptor);
}

// Every list is empty and every number 0, but the heuristics offer one engine.
extern "C" int cudnnBackendGetAttribute(void *, int name, int type, int64_t capacity,
                                        int64_t *count, void *values)
{
    constexpr int INT64 = 3, DESCRIPTOR = 15, INT32 = 23;
    constexpr int HEURISTIC_RESULTS = 202;
    const bool is_single = capacity == 1 && (type == INT64 || type == DESCRIPTOR);
    if (count)
        *count = name == HEURISTIC_RESULTS || is_single;
    if (values && capacity && (type == INT64 || type == INT32))
        memset(values, 0, type == INT64 ? sizeof(int64_t) : sizeof(int32_t));
    return 0;
}

} // namespace mock
