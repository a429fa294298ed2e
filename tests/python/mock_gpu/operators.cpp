// Gives the mock GPUs their numbers, by wrapping every CUDA kernel of PyTorch.
//
// The real kernel runs first, so that PyTorch checks its arguments, allocates and launches. Then
// the CPU kernel, or a function of values.py, fills the same memory.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Context.h>
#include <ATen/PythonTorchFunctionTLS.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/empty_strided.h>
#include <c10/cuda/CUDAStream.h>

#include <cmath>
#include <cstring>
#include <random>
#include <regex>

#include "libraries/mock.h"

namespace
{
using at::Tensor;
using c10::DispatchKey;
using c10::IValue;
using torch::jit::Stack;

constexpr size_t SMALL_BYTES = 1 << 20; // up to which a tensor of any type has values

// Patterns of operator names. Those of aten lack their namespace.

// These reach the mock's NCCL.
const char COLLECTIVES[] = "c10d::(?!check_for_nan).*";
// These launch nothing themselves.
const char UNWRAPPED[] = "set_|is_set_to|resize_|record_stream|_local_scalar_dense|is_pinned|"
                         "_pin_memory|_efficientzerotensor|_fused_sdp_choice|_use_.*|"
                         "_scaled_dot_product_.*";
// These have no CUDA kernel of their own, and call others that no CPU kernel could replace.
const char ALSO_WRAPPED[] = "copy_|convolution";
// Their host code reads what their kernels write, so only the CPU kernel runs.
const char READS_BACK[] = "nonzero|equal|_unique2?|unique_.*|bincount|repeat_interleave|"
                          "_?linalg_(?!vector_norm|cross).*";
// These accumulate in float32 on a GPU, or mix dtypes in a way that their CPU kernel does not.
const char IN_FLOAT32[] =
    ".*(norm|softmax|mm|convolution|nll_loss|sum|mean|addmv|dot|pool|upsample|"
    "var|std|index_add|embedding_dense_backward).*";
const char PRODUCTS[] = "b?mm|addmm|baddbmm";
// On a GPU, the order of their sums may differ between launches or between ranks.
const char NOISY[] = "index_add_?|scatter_add_?|scatter_reduce_?|cumsum|embedding_dense_backward|"
                     ".*convolution.*|.*attention.*";
const char FACTORS[] = "mat[12]|batch[12]"; // and `self`, if the product adds nothing

template <const char *pattern> bool matches(const std::string &name)
{
    static const std::regex expression(pattern);
    return std::regex_match(name, expression);
}

// While one lives, operators go straight to their CPU kernels.
class OnCpu
{
    using Functions = at::impl::PythonTorchFunctionTLS;

    mock::HostCodeOnly host_code{false};
    c10::impl::ExcludeDispatchKeyGuard keys{c10::autograd_dispatch_keyset_with_ADInplaceOrView |
                                            c10::autocast_dispatch_keyset | c10::python_ks};
    at::impl::TorchFunctionDisabledState before = Functions::get_disabled_state();

  public:
    OnCpu()
    {
        Functions::set_disabled_state(at::impl::ALL_DISABLED);
    }

    ~OnCpu()
    {
        Functions::set_disabled_state(before);
    }
};

void collect(const IValue &value, std::vector<Tensor> &tensors)
{
    if (value.isTensor() && value.toTensor().defined())
        tensors.push_back(value.toTensor());
    if (value.isList())
        for (const IValue &item : value.toListRef())
            collect(item, tensors);
}

std::vector<Tensor> tensors_in(c10::ArrayRef<IValue> values)
{
    std::vector<Tensor> tensors;
    for (const IValue &value : values)
        collect(value, tensors);
    return tensors;
}

IValue map_tensors(const IValue &value, const std::function<Tensor(const Tensor &)> &function)
{
    if (value.isTensor())
        return value.toTensor().defined() ? IValue(function(value.toTensor())) : value;
    if (!value.isTensorList() && !value.isOptionalTensorList())
        return value;
    auto list = value.toList().copy();
    for (size_t i = 0; i < list.size(); i++)
        list.set(i, map_tensors(list.get(i), function));
    return list;
}

char *start_of(const Tensor &x)
{
    return (char *)x.storage().data() + x.storage_offset() * x.itemsize();
}

// Returns the bytes from the first element to the last.
size_t span_of(const Tensor &x)
{
    int64_t elements = 1;
    for (int axis = 0; axis < x.dim(); axis++)
        elements += (x.size(axis) - 1) * x.stride(axis);
    return x.numel() ? elements * x.itemsize() : 0;
}

// Returns a CPU tensor over the same bytes.
Tensor host_view(const Tensor &x)
{
    if (!x.is_cuda())
        return x;
    const size_t bytes = x.storage().nbytes();
    TORCH_CHECK(!x.numel() || x.storage_offset() * x.itemsize() + span_of(x) <= bytes,
                "mock GPU: illegal memory access: a tensor lies outside its storage");
    c10::DataPtr data(mock::on_host(x.storage().data()), c10::kCPU);
    c10::Storage storage(c10::Storage::use_byte_size_t(), bytes, std::move(data), nullptr, false);
    auto view = c10::make_intrusive<c10::TensorImpl>(
        std::move(storage), c10::DispatchKeySet(DispatchKey::CPU), x.dtype());
    view->set_sizes_and_strides(x.sizes(), x.strides(), x.storage_offset());
    view->_set_conj(x.is_conj());
    view->_set_neg(x.is_neg());
    return Tensor(std::move(view));
}

bool is_16_bits(c10::ScalarType type)
{
    return type == at::kHalf || type == at::kBFloat16;
}

bool drops_values()
{
    return mock::setting("WITHOUT_VALUES", 0) != 0;
}

bool has_noise()
{
    return mock::setting("NOISE", 0) != 0;
}

// Each rank and thread has its own sequence, which is the same in every run.
uint64_t draw_noise()
{
    thread_local std::mt19937_64 numbers(mock::current_device());
    return numbers();
}

// Changes the last bit of a tenth of the elements. Sums that are exact in any order keep theirs, as
// zeros and counts do.
void flip_last_bits(const Tensor &x)
{
    if (!x.is_non_overlapping_and_dense())
        return;
    const Tensor values = host_view(x).as_strided({x.numel()}, {1}).to(at::kDouble);
    const double *numbers = values.const_data_ptr<double>();
    auto *bytes = (unsigned char *)mock::on_host(start_of(x));
    for (int64_t i = 0; i < x.numel(); i++)
        if (std::isfinite(numbers[i]) && numbers[i] != std::round(numbers[i]))
            if (draw_noise() % 10 == 0)
                bytes[i * x.itemsize()] ^= 1;
}

// Token IDs, masks and indices steer a step, so they keep their values for longer.
bool is_large(const Tensor &x)
{
    if (x.nbytes() <= SMALL_BYTES)
        return false;
    if (x.scalar_type() == at::kLong && x.dim() == 1)
        return (double)x.numel() > mock::setting("LONGEST_INDEX", 8 << 20);
    // A hash reads the weights as rows of int8.
    const bool is_bytes = x.scalar_type() == at::kChar && x.dim() == 2;
    return x.is_floating_point() || is_bytes || x.nbytes() > 64 << 20;
}

// Returns a copy that keeps 10 bits of each mantissa.
Tensor as_tf32(const Tensor &x)
{
    return x.view(at::kInt).add(0x1000).bitwise_and(~0x1fff).view(at::kFloat);
}

// What is known of an operator before it runs.
struct Operator {
    std::string name;
    c10::KernelFunction real;
    std::optional<c10::OperatorHandle> in_python;
    bool reads_back;
    bool in_float32;
    bool is_product;
    bool is_noisy = false;
    bool draws;
};

// One call of an operator on the device.
class Launch
{
  public:
    Launch(const Operator &op, const c10::OperatorHandle &handle, c10::DispatchKeySet keys,
           Stack &stack)
        : op(op), handle(handle), keys(keys), stack(stack),
          base(stack.size() - handle.schema().arguments().size()),
          arguments(stack.begin() + base, stack.end())
    {
        for (size_t i = 0; i < arguments.size(); i++) {
            const c10::AliasInfo *alias = handle.schema().arguments()[i].alias_info();
            for (const Tensor &x : tensors_in(arguments[i]))
                operands.push_back({x, true, alias && alias->isWrite()});
        }
        queue = current_queue();
    }

    void run()
    {
        std::optional<mock::DeviceWork> work(std::in_place);
        mock::enqueue(queue);
        if (op.draws)
            seed = seed_of_draw();
        if (!op.reads_back) {
            work.reset();
            mock::HostCodeOnly host_code(true);
            op.real.callBoxed(handle, keys, &stack);
            work.emplace();
            add_results();
        }
        for (const Operand &x : operands)
            mock::access(queue, start_of(x.tensor), span_of(x.tensor), x.is_written, op.name);
        compute();
        record();
    }

  private:
    struct Operand {
        Tensor tensor;
        bool is_argument;
        bool is_written;
        Tensor for_cpu; // the host's view of it, or a copy in another dtype
        bool is_copy = false;
    };

    const Operator &op;
    const c10::OperatorHandle &handle;
    c10::DispatchKeySet keys;
    Stack &stack;
    size_t base; // of the arguments on the stack, and later of the results
    Stack arguments;
    std::vector<Operand> operands;
    mock::Queue queue{};
    uint64_t seed = 0;

    c10::ArrayRef<IValue> results() const
    {
        return c10::ArrayRef<IValue>(stack).slice(base);
    }

    Operand *find(const Tensor &x)
    {
        for (Operand &operand : operands)
            if (operand.tensor.is_same(x))
                return &operand;
        return nullptr;
    }

    mock::Queue current_queue() const
    {
        auto device = (c10::DeviceIndex)mock::current_device();
        for (const IValue &value : arguments)
            if (value.isDevice() && value.toDevice().has_index())
                device = value.toDevice().index();
        for (auto x = operands.rbegin(); x != operands.rend(); ++x)
            if (x->tensor.is_cuda())
                device = x->tensor.device().index();
        return {device, c10::cuda::getCurrentCUDAStream(device).stream()};
    }

    void add_results()
    {
        for (const Tensor &x : tensors_in(results()))
            if (!find(x))
                operands.push_back({x, false, true});
    }

    // The real kernel advances the real Philox state, from which the CPU's seed follows.
    uint64_t seed_of_draw() const
    {
        const c10::Device device(c10::kCUDA, (c10::DeviceIndex)queue.device);
        at::Generator generator = at::globalContext().defaultGenerator(device);
        for (const IValue &value : arguments)
            if (value.isGenerator() && value.toGenerator().defined())
                generator = value.toGenerator();
        if (!generator.device().is_cuda())
            return 0; // the real kernel refuses it
        uint64_t state = generator.current_seed() * 0x9e3779b97f4a7c15 + generator.get_offset();

        // Each thread has its own random stream. So once a draw has more elements than the GPU
        // runs threads, its numbers depend on the model of the GPU.
        cudaDeviceProp gpu;
        cudaGetDeviceProperties(&gpu, queue.device);
        const int64_t threads = (int64_t)gpu.multiProcessorCount * gpu.maxThreadsPerMultiProcessor;
        const bool is_attention = op.name.find("attention") != std::string::npos;
        if (!is_attention && !operands.empty() && operands[0].tensor.numel() > threads)
            state += (uint64_t)threads << 32;
        return (state * 0xbf58476d1ce4e5b9) >> 32;
    }

    void compute()
    {
        OnCpu on_cpu;
        auto lacks_values = [](const Operand &x) { return is_large(x.tensor); };
        const bool has_values = op.reads_back || !drops_values() ||
                                std::none_of(operands.begin(), operands.end(), lacks_values);
        if (!has_values)
            clear_results();
        if (op.in_python) {
            call_python(*op.in_python, has_values);
            return add_noise(has_values);
        }
        if (!has_values)
            return;

        TORCH_CHECK(handle.hasComputedKernelForDispatchKey(DispatchKey::CPU), "mock GPU: ", op.name,
                    " has no CPU kernel; give it values in values.py");
        Stack on_host = arguments_for_cpu();
        handle.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), &on_host);
        for (const Operand &x : operands)
            if (x.is_copy && x.is_written)
                write_back(x);
        if (op.reads_back)
            return allocate_results(on_host);
        fill_results(on_host);
        add_noise(has_values);

        const bool is_async_copy = op.name == "copy_" && arguments[2].toBool();
        if (const Tensor *to = is_async_copy ? &operands[0].tensor : nullptr)
            if (to->is_cpu() && to->is_non_overlapping_and_dense())
                mock::arrive_late(queue, start_of(*to), span_of(*to));
    }

    void add_noise(bool has_values)
    {
        if (!(has_values && op.is_noisy && has_noise()))
            return;
        // The further results of attention are its log-sum-exp or other gradients than dQ.
        const std::vector<Tensor> all = tensors_in(results());
        if (!all.empty() && all[0].is_cuda() && all[0].is_floating_point())
            flip_last_bits(all[0]);
    }

    void clear_results()
    {
        std::vector<Tensor> outputs = tensors_in(results());
        for (size_t i = 0; i < arguments.size(); i++)
            if (results().empty() && handle.schema().arguments()[i].is_out())
                collect(arguments[i], outputs);
        for (const Tensor &x : outputs) {
            // cuDNN's attention also returns the offsets of its sequences, which it only reads.
            auto writes = [&](const Operand &each) {
                return each.is_written && each.tensor.is_same(x);
            };
            if (std::none_of(operands.begin(), operands.end(), writes))
                continue;
            if (!x.is_non_overlapping_and_dense())
                continue;
            if (x.nbytes() > SMALL_BYTES)
                mock::clear(mock::on_host(start_of(x)), span_of(x));
            else
                memset(mock::on_host(start_of(x)), 0, span_of(x));
        }
    }

    Tensor operand_for_cpu(const Tensor &x)
    {
        Operand &operand = *find(x);
        if (operand.for_cpu.defined())
            return operand.for_cpu;
        for (const Operand &other : operands) // an argument may also be the output
            operand.is_written |= other.is_written && other.tensor.is_same(x);
        const Tensor view = operand.for_cpu = host_view(x);
        if (op.in_float32 && is_16_bits(x.scalar_type()))
            operand.for_cpu = view.to(at::kFloat);
        else if (op.reads_back && operand.is_written)
            operand.for_cpu = view.clone(); // which the CPU kernel can resize
        operand.is_copy = !operand.for_cpu.is_same(view);
        return operand.for_cpu;
    }

    bool is_tf32_factor(size_t position) const
    {
        if (!op.is_product || !mock::uses_tf32() || !arguments[position].isTensor())
            return false;
        const std::string &name = handle.schema().arguments()[position].name();
        const bool adds = op.name.find("add") != std::string::npos;
        const bool is_factor = matches<FACTORS>(name) || (name == "self" && !adds);
        return is_factor && arguments[position].toTensor().scalar_type() == at::kFloat;
    }

    Stack arguments_for_cpu()
    {
        Stack on_host;
        for (size_t i = 0; i < arguments.size(); i++) {
            const std::string &name = handle.schema().arguments()[i].name();
            IValue value = map_tensors(arguments[i], [&](auto &x) { return operand_for_cpu(x); });
            if (is_tf32_factor(i))
                value = as_tf32(value.toTensor());
            else if (value.isDevice())
                value = c10::Device(c10::kCPU);
            else if (name == "generator")
                value = at::detail::createCPUGenerator(seed);
            else if (name == "half_to_float")
                value = false;
            else if (op.in_float32 && value.isInt() && name.find("dtype") != std::string::npos &&
                     is_16_bits(value.toScalarType()))
                value = at::kFloat;
            on_host.push_back(value);
        }
        return on_host;
    }

    void call_python(const c10::OperatorHandle &in_python, bool has_values)
    {
        Stack on_host = arguments_for_cpu();
        c10::List<std::optional<Tensor>> views;
        for (const IValue &result : results()) {
            const bool exists = result.isTensor() && result.toTensor().defined();
            views.push_back(exists ? std::optional(host_view(result.toTensor())) : std::nullopt);
        }
        on_host.insert(on_host.end(), {views, (int64_t)seed, has_values});
        in_python.redispatchBoxed(c10::DispatchKeySet(DispatchKey::CPU), &on_host);
    }

    void write_back(const Operand &x)
    {
        if (op.reads_back)
            x.tensor.resize_(x.for_cpu.sizes());
        host_view(x.tensor).copy_(x.for_cpu);
    }

    void fill_results(const Stack &computed)
    {
        for (size_t i = 0; i < computed.size(); i++) {
            if (handle.schema().returns()[i].alias_info())
                continue; // it has been written in place
            const std::vector<Tensor> from = tensors_in(computed[i]);
            const std::vector<Tensor> to = tensors_in(results()[i]);
            for (size_t j = 0; j < std::min(from.size(), to.size()); j++) {
                if (!from[j].numel() || !to[j].numel())
                    continue; // a by-product that only one of the kernels needs
                TORCH_CHECK(from[j].numel() == to[j].numel(), "mock GPU: result ", i, " of ",
                            op.name, " has the shape ", from[j].sizes(), " on the CPU and ",
                            to[j].sizes(), " on CUDA");
                host_view(to[j]).copy_(from[j].reshape(to[j].sizes()));
            }
        }
    }

    // For an operator whose real kernel has not run. That would have waited for the device.
    void allocate_results(const Stack &computed)
    {
        auto on_device = [&](const Tensor &x) {
            for (const Operand &operand : operands)
                if (operand.for_cpu.is_same(x))
                    return operand.tensor;
            const auto options = x.options().device(c10::kCUDA, queue.device);
            const Tensor result = at::empty_strided(x.sizes(), x.strides(), options);
            host_view(result).copy_(x);
            return result;
        };
        mock::synchronize(queue);
        stack.resize(base);
        for (const IValue &value : computed)
            stack.push_back(map_tensors(value, on_device));
        add_results();
    }

    // Returns the fields of `mock_gpu.Operand`.
    static std::string as_json(const Operand &x)
    {
        const size_t bytes = std::min(x.tensor.nbytes(), span_of(x.tensor));
        return c10::str("[", x.tensor.sizes(), ",", bytes, ",", x.is_argument ? "true" : "false",
                        ",", x.is_written ? "true" : "false", ",",
                        x.tensor.is_cuda() ? "true" : "false", "]");
    }

    void record() const
    {
        int64_t written = 0;
        for (const Operand &x : operands)
            written += x.is_written ? (int64_t)x.tensor.nbytes() : 0;
        if (!written)
            return;
        mock::count("kernels");
        mock::count("written", written);
        mock::count(op.name);
        if (!mock::is_tracing())
            return;
        std::string list;
        for (const Operand &x : operands)
            list += (list.empty() ? "" : ",") + as_json(x);
        mock::trace(op.name, mock::describe(queue) + ",\"operands\":[" + list + "]");
    }
};

// New memory is NaN, so that a read before the first write shows. With noise, it has
// leftovers that differ between ranks and allocations.
void fill_new_memory(const Tensor &x)
{
    if (drops_values() || !x.numel())
        return;
    mock::DeviceWork work;
    const c10::DeviceIndex device = x.device().index();
    mock::wait_for_collectives({device, c10::cuda::getCurrentCUDAStream(device).stream()});
    memset(mock::on_host(start_of(x)), has_noise() ? (int)(draw_noise() % 256) : 0xff, span_of(x));
}

// PyTorch has a public way to this only from 2.9 on. build.py lifts the access control.
const c10::KernelFunction &cuda_kernel_of(const c10::OperatorHandle &handle)
{
    return handle.operatorDef_->op.lookup(c10::DispatchKeySet(DispatchKey::CUDA));
}

struct Kernel final : c10::OperatorKernel {
    Operator op;

    Kernel(const c10::OperatorHandle &handle, const std::string &name)
    {
        op.name = name;
        op.real = cuda_kernel_of(handle);
        op.in_python = c10::Dispatcher::singleton().findSchema(
            {"mock_gpu::" + name, handle.schema().overload_name()});
        op.reads_back = matches<READS_BACK>(name);
        op.in_float32 = !op.in_python && matches<IN_FLOAT32>(name);
        op.is_product = matches<PRODUCTS>(name);
        op.is_noisy = matches<NOISY>(name);
        op.draws = handle.hasTag(at::Tag::nondeterministic_seeded);
    }

    void operator()(const c10::OperatorHandle &handle, c10::DispatchKeySet keys, Stack *stack)
    {
        const bool is_nested = mock::HostCodeOnly::is_on();
        const bool only_allocates = op.name.rfind("empty", 0) == 0;
        if (!only_allocates && (!is_nested || op.reads_back))
            return Launch(op, handle, keys, *stack).run();
        op.real.callBoxed(handle, keys, stack);
        if (!is_nested)
            fill_new_memory(stack->back().toTensor());
    }
};

// A kernel in Python gets its values from the operators that it calls.
bool is_compiled(const c10::KernelFunction &kernel)
{
    return kernel.isValidUnboxed() || kernel.isValidSymUnboxed();
}

bool is_wrapped(const c10::OperatorHandle &handle, const std::string &name)
{
    if (!handle.hasKernelForDispatchKey(DispatchKey::CUDA))
        return matches<ALSO_WRAPPED>(name);
    const bool is_aten = name.find("::") == std::string::npos;
    if (!is_aten && (matches<COLLECTIVES>(name) || !is_compiled(cuda_kernel_of(handle))))
        return false;
    const auto &returns = handle.schema().returns();
    const c10::AliasInfo *alias = returns.empty() ? nullptr : returns[0].alias_info();
    const bool is_view = alias && !alias->isWrite();
    return !is_view && !matches<UNWRAPPED>(name);
}
} // namespace

extern "C" void mock_gpu_wrap_kernels()
{
    const std::regex aten("^aten::");
    c10::Dispatcher &dispatcher = c10::Dispatcher::singleton();
    static auto &registrations = *new std::vector<c10::RegistrationHandleRAII>;
    for (const c10::OperatorName &full_name : dispatcher.getAllOpNames()) {
        const auto handle = dispatcher.findSchema(full_name);
        const std::string name = std::regex_replace(full_name.name, aten, "");
        if (!handle || !is_wrapped(*handle, name))
            continue;
        auto kernel =
            c10::KernelFunction::makeFromBoxedFunctor(std::make_unique<Kernel>(*handle, name));
        registrations.push_back(dispatcher.registerImpl(
            full_name, DispatchKey::CUDA, std::move(kernel), std::nullopt, nullptr, "mock_gpu"));
    }
}
