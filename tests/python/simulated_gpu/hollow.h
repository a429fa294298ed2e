// Large tensors without values, with which the simulator runs real sizes. See tests/bench/dry_run.
#pragma once
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include <sys/mman.h>

namespace hollow
{
using at::Tensor;

// Integers keep their values for longer, since they steer the program as indices and masks.
inline bool is_large(const Tensor &x)
{
    return x.nbytes() >= (x.is_floating_point() || x.is_complex() ? 1 << 18 : 1 << 22);
}

// Zeros, which take no memory until they are written.
struct Zeros final : c10::Allocator {
    struct Mapping {
        void *data;
        size_t size;
    };
    c10::DataPtr allocate(size_t n) override
    {
        if (n < (1 << 18)) {
            void *data = n ? memset(aligned_alloc(64, n / 64 * 64 + 64), 0, n) : nullptr;
            return {data, data, free, c10::Device(c10::kCPU)};
        }
        const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
        void *data = mmap(nullptr, n, PROT_READ | PROT_WRITE, flags, -1, 0);
        TORCH_CHECK(data != MAP_FAILED, "cannot map ", n, " bytes");
        auto unmap = [](void *context) {
            std::unique_ptr<Mapping> mapping(static_cast<Mapping *>(context));
            munmap(mapping->data, mapping->size);
        };
        return {data, new Mapping{data, n}, +unmap, c10::Device(c10::kCPU)};
    }
    void copy_data(void *to, const void *from, size_t n) const override
    {
        memcpy(to, from, n);
    }
};

template <typename Function> void convert_tensors(c10::IValue &value, Function convert)
{
    if (value.isTensor()) {
        value = convert(value.toTensor());
    } else if (value.isTensorList() || value.isOptionalTensorList()) {
        auto list = value.toList().copy();
        for (size_t i = 0; i < list.size(); i++) {
            if (c10::IValue item = list.get(i); item.isTensor())
                list.set(i, convert(item.toTensor()));
        }
        value = list;
    }
}

// Calls the operator's meta function with the CPU tensors on the stack. New results are zeros.
inline void call(const c10::OperatorHandle &op, torch::jit::Stack *stack)
{
    const auto &schema = op.schema();
    const size_t base = stack->size() - schema.arguments().size();
    if (schema.returns().empty() || schema.name() == "aten::copy_") {
        stack->resize(base + schema.returns().size());
        return;
    }
    std::vector<std::pair<Tensor, Tensor>> twins;
    auto to_meta = [&](const Tensor &x) -> Tensor {
        if (!x.defined() || x.unsafeGetTensorImpl()->is_wrapped_number())
            return x;
        Tensor meta = at::detail::empty_strided_meta(x.sizes(), x.strides(), x.scalar_type());
        twins.emplace_back(meta, x);
        return meta;
    };
    auto to_host = [&](const Tensor &x) -> Tensor {
        if (!x.defined())
            return x;
        for (auto &[meta, host] : twins) {
            if (meta.is_same(x))
                return host.sizes() == x.sizes() ? host : host.resize_(x.sizes());
        }
        return at::detail::empty_strided_cpu(x.sizes(), x.strides(), x.scalar_type());
    };
    for (size_t i = base; i < stack->size(); i++) {
        c10::IValue &value = (*stack)[i];
        if (value.isDevice())
            value = c10::Device(c10::kMeta);
        else if (value.isGenerator())
            value = c10::IValue();
        else
            convert_tensors(value, to_meta);
    }
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::Meta), stack);
    for (size_t i = base; i < stack->size(); i++)
        convert_tensors((*stack)[i], to_host);
}
} // namespace hollow
