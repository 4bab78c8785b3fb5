/* Floating-point weight types. Each block is a single weight, which is treated as the block's scale. */
#pragma once
#include "format.h"

#define FLOAT_FORMATS(X) X(F32, 0) X(F16, 1) X(BF16, 30) X(F8_E4M3, 43)

/* ---- F32: value 4 ---- */

INLINE float f32_scale(Block block, UNUSED int i) { return LOAD(float, block.bytes); }
INLINE floats f32_scales(Blocks blocks, UNUSED uint32_t part) { return (floats)word(blocks, 0); }

static const Format F32_FORMAT = {.values = 1, .size = 4, .scale = f32_scale, .scales = f32_scales};

/* ---- F16: [ value 2 ] ---- */

static const Format F16_FORMAT = {.values = 1, .size = 2, .head = 2};

/* ---- BF16: [ value 2 ] ---- */

INLINE float bf16_scale(Block block, UNUSED int i) { return from_bits((uint32_t)LOAD(uint16_t, block.bytes) << 16); }
INLINE floats bf16_scales(Blocks blocks, UNUSED uint32_t part) { return (floats)(from_shorts(blocks.head) << 16); }

static const Format BF16_FORMAT = {.values = 1, .size = 2, .head = 2, .scale = bf16_scale, .scales = bf16_scales};

/* ---- F8_E4M3: [ value 1 ], with a sign, 4 bits of exponent and 3 of mantissa ---- */

enum { E4M3_NAN = 127 };

INLINE float e4m3_magnitude(int byte) {
    int exponent = byte >> 3 & 15, mantissa = byte & 7;
    return (float)(exponent ? (8 + mantissa) << (exponent - 1) : mantissa) / 512;
}

INLINE words e4m3_magnitudes(words bytes) {
    ints bits = (ints)bytes & 127, is_tiny = bits < 8;
    return (words)((is_tiny & (ints)(to_floats(bits) / 512)) | (~is_tiny & (bits + (120 << 3)) << 20));
}

INLINE float f8_scale(Block block, UNUSED int i) {
    int byte = block.bytes[0];
    return byte % 128 == E4M3_NAN ? NAN : byte < 128 ? e4m3_magnitude(byte) : -e4m3_magnitude(byte);
}

INLINE floats f8_scales(Blocks blocks, UNUSED uint32_t part) {
    words bytes = from_bytes(blocks.head);
    return (floats)(e4m3_magnitudes(bytes) | bytes >> 7 << 31 | (words)((bytes & 127) == E4M3_NAN));
}

static const Format F8_E4M3_FORMAT = {.values = 1, .size = 1, .head = 1, .scale = f8_scale, .scales = f8_scales};
