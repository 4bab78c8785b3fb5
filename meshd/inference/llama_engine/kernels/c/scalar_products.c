/* The definition of products: one number at a time, on weights as they lie in a GGUF file.
 *
 * It takes the place of products.c in the build `scalar`, whose bits every other build must give. That build is far too
 * slow to serve a model.
 */
#include "kernels.h"

/* Weight i of a block is `scale * whole - minimum_scale * minimum`. */
typedef struct { int whole, minimum; } Weight;

/* The 6-bit scales and minimums of Q4_K and Q5_K. */
static int six_bits(const uint8_t *packed, int part, int minimum) {
    if (part < 4) return packed[4 * minimum + part] & 63;
    return (packed[4 + part] >> 4 * minimum & 15) | packed[4 * minimum + part - 4] >> 6 << 4;
}

static Weight weight_of(int type, const uint8_t *block, int i) {
    int part = i / 32, j = i % 32;
#define NIBBLE(at, high) (block[at] >> 4 * (high) & 15)
    switch (type) {
    case Q4_K: return (Weight){six_bits(block + 4, part, 0) * NIBBLE(16 + part / 2 * 32 + j, part % 2), six_bits(block + 4, part, 1)};
    case Q5_K: {
        int code = NIBBLE(48 + part / 2 * 32 + j, part % 2) | (block[16 + j] >> part & 1) << 4;
        return (Weight){six_bits(block + 4, part, 0) * code, six_bits(block + 4, part, 1)};
    }
    case Q6_K: {
        int code = NIBBLE(part / 4 * 64 + part % 2 * 32 + j, part / 2 % 2) | (block[128 + part / 4 * 32 + j] >> part % 4 * 2 & 3) << 4;
        return (Weight){(int8_t)block[192 + i / 16] * (code - 32), 0};
    }
    case IQ4_XS: {
        int scale = NIBBLE(4 + part / 2, part % 2) | (block[2 + part / 4] >> part % 4 * 2 & 3) << 4;
        return (Weight){(scale - 32) * IQ4_VALUES[NIBBLE(8 + 16 * part + j % 16, j / 16)], 0};
    }
    case Q8_0: return (Weight){(int8_t)block[2 + j], 0};
    case Q5_0: return (Weight){(NIBBLE(6 + j % 16, j / 16) | (block[2 + j / 8] >> j % 8 & 1) << 4) - 16, 0};
    case Q4_0: return (Weight){NIBBLE(2 + j % 16, j / 16) - 8, 0};
    case IQ4_NL: return (Weight){IQ4_VALUES[NIBBLE(2 + j % 16, j / 16)], 0};
    case MXFP4: return (Weight){MXFP4_VALUES[NIBBLE(1 + j % 16, j / 16)], 0};
    default: __builtin_trap();
    }
#undef NIBBLE
}

static float scale_of(int type, const uint8_t *block) {
    if (type == MXFP4) return from_bits(block[0] < 2 ? 0x00200000u << block[0] : (block[0] - 1u) << 23); /* 2^(e - 128) */
    return half_at(type == Q6_K ? block + 208 : block);
}

/* Inputs are rounded to bytes in the blocks of the weights. A block's sums are exact, and the blocks are added in order. */
static float quantised_dot(int type, const uint8_t *row, const float *x, int64_t width) {
    Format format = format_of(type);
    float out = 0;
    for (int64_t at = 0; at < width; at += format.values, row += format.size) {
        int8_t bytes[256];
        float input_scale = round_to_bytes(x + at, format.values, bytes);
        int32_t sum = 0, minimums = 0;
        for (int i = 0; i < format.values; i++) {
            Weight weight = weight_of(type, row, i);
            sum += weight.whole * bytes[i];
            minimums += weight.minimum * bytes[i];
        }
        out = fused((float)sum, scale_of(type, row) * input_scale, out);
        if (type == Q4_K || type == Q5_K) out = fused((float)minimums, -half_at(row + 2) * input_scale, out);
    }
    return out;
}

static float float_at(int type, const uint8_t *row, int64_t i) {
    if (type == F16) return half_at(row + 2 * i);
    uint32_t bits = 0;
    for (int byte = 0, size = format_of(type).size; byte < size; byte++) bits = bits >> 8 | (uint32_t)row[size * i + byte] << 24;
    return from_bits(bits);
}

/* Inputs stay as they are. Each 32 products are summed in order, and so are those sums. */
static float float_dot(int type, const uint8_t *row, const float *x, int64_t width) {
    float out = 0;
    for (int64_t at = 0; at < width; at += 32) {
        float sum = 0;
        for (int64_t i = at; i < smaller(at + 32, width); i++) sum = fused(float_at(type, row, i), x[i], sum);
        out += sum;
    }
    return out;
}

EXPORT void pack(int type, int64_t width, int64_t height, const uint8_t *rows, int64_t first, int64_t count, uint8_t *packed) {
    int64_t size = bytes_in(type, width);
    for (int64_t i = 0; i < count; i++) {
        int64_t row = (first + i) / height * round_up(height, PACKED_ROWS) + (first + i) % height;
        for (int64_t at = 0; at < size; at++) packed[row * size + at] = rows[i * size + at];
    }
}

EXPORT int64_t product_scratch(int type, int64_t width, int64_t rows, int64_t threads) { (void)type, (void)width, (void)rows, (void)threads; return 0; }
KERNEL(quantize) { (void)call, (void)thread, (void)threads; }

KERNEL(multiply) {
    const Tensor *node = call->node, *weights = node->src[0];
    int type = weights->type;
    int64_t width = weights->ne[0], height = weights->ne[1];
    FOR_SHARE(i, rows_of(node) * height) {
        int expert = expert_of(node, i / height);
        const float *x = input_of(node, i / height);
        const uint8_t *row = (const uint8_t *)call->operand + (larger(0, expert) * round_up(height, PACKED_ROWS) + i % height) * bytes_in(type, width);
        float result = format_of(type).values == 1 ? float_dot(type, row, x, width) : quantised_dot(type, row, x, width);
        ((float *)node->data)[i] = expert < 0 ? NAN : result;
    }
}
