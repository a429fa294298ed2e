#include "reductions.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <type_traits>

#include "mock.h"

namespace mock
{
namespace
{
struct Bfloat16 {
    uint16_t bits;

    explicit Bfloat16(double number)
    {
        const float value = (float)number;
        uint32_t wide;
        memcpy(&wide, &value, sizeof wide);
        const uint32_t to_even = 0x7fff + (wide >> 16 & 1);
        bits = std::isnan(value) ? 0x7fc0 : (wide + to_even) >> 16;
    }

    explicit operator double() const
    {
        const uint32_t wide = (uint32_t)bits << 16;
        float value;
        memcpy(&value, &wide, sizeof value);
        return value;
    }
};

struct Float16 {
    static constexpr uint16_t SIGN = 0x8000, INFINITE = 0x7c00, NOT_A_NUMBER = 0x7e00;
    uint16_t bits;

    // A value is `mantissa * 2^(exponent - 10)`, where subnormal ones have the exponent -14.
    explicit Float16(double number) : bits(std::signbit(number) ? SIGN : 0)
    {
        if (!std::isfinite(number)) {
            bits |= std::isnan(number) ? NOT_A_NUMBER : INFINITE;
            return;
        }
        const int exponent = std::max(std::ilogb(number), -14);
        const double mantissa = std::nearbyint(std::ldexp(std::abs(number), 10 - exponent));
        bits |= (uint16_t)std::min<double>((exponent + 14) * 1024 + mantissa, INFINITE);
    }

    explicit operator double() const
    {
        const int magnitude = bits & ~SIGN;
        const int exponent = std::max(magnitude / 1024, 1) - 15;
        double value = std::ldexp(magnitude - (exponent + 14) * 1024, exponent - 10);
        if (magnitude >= INFINITE)
            value = magnitude == INFINITE ? INFINITY : NAN;
        return bits & SIGN ? -value : value;
    }
};

// Calls `function` with a null pointer to the type, and with its name.
template <class Function> auto with_type(ncclDataType_t type, Function function)
{
    switch (type) {
    case ncclInt8:
        return function((int8_t *)nullptr, "int8");
    case ncclInt32:
        return function((int32_t *)nullptr, "int32");
    case ncclUint32:
        return function((uint32_t *)nullptr, "uint32");
    case ncclInt64:
        return function((int64_t *)nullptr, "int64");
    case ncclUint64:
        return function((uint64_t *)nullptr, "uint64");
    case ncclFloat16:
        return function((Float16 *)nullptr, "float16");
    case ncclBfloat16:
        return function((Bfloat16 *)nullptr, "bfloat16");
    case ncclFloat32:
        return function((float *)nullptr, "float32");
    case ncclFloat64:
        return function((double *)nullptr, "float64");
    case ncclUint8:
        return function((uint8_t *)nullptr, "uint8");
    default:
        return function((uint8_t *)nullptr, "float8");
    }
}

template <class Wide> Wide combine(ncclRedOp_t op, Wide a, Wide b)
{
    if (op == ncclMax || op == ncclMin)
        return op == ncclMax ? std::max(a, b) : std::min(a, b);
    return op == ncclProd ? a * b : a + b;
}

template <class T>
void reduce_as(const Reduction &reduction, const T *parts, int count, size_t length, T *result)
{
    using Wide = std::conditional_t<std::is_integral_v<T>, int64_t, double>;
    for (size_t i = 0; i < length; i++) {
        Wide total = (Wide)parts[i]; // NOLINT(bugprone-signed-char-misuse): int8 is a number
        for (int part = 1; part < count; part++)
            total = combine(reduction.op, total, (Wide)parts[part * length + i]);
        result[i] = T(reduction.op == ncclAvg ? total / count : total * (Wide)reduction.factor);
    }
}
} // namespace

size_t size_of(ncclDataType_t type)
{
    return with_type(type, [](auto *pointer, const char *) { return sizeof *pointer; });
}

const char *name_of(ncclDataType_t type)
{
    return with_type(type, [](auto *, const char *name) { return name; });
}

double load(const char *element, ncclDataType_t type)
{
    return with_type(
        type, [&](auto *pointer, const char *) { return (double)*(decltype(pointer))element; });
}

void reduce(const Reduction &reduction, const char *parts, int count, size_t bytes, char *result)
{
    if (!strcmp(name_of(reduction.type), "float8"))
        die("the mock cannot reduce float8");
    if (is_clear(parts, count * bytes))
        return clear(result, bytes);
    with_type(reduction.type, [&](auto *pointer, const char *) {
        using T = std::remove_pointer_t<decltype(pointer)>;
        reduce_as(reduction, (const T *)parts, count, bytes / sizeof(T), (T *)result);
    });
}

} // namespace mock
