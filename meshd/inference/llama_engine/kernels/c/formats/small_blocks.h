/* Weight types of 4 to 8 bits, with one float scale per 32 or 16 weights. */
#pragma once
#include "floats.h"

#define SMALL_BLOCK_FORMATS(X) \
    X(Q8_0, 8) X(Q4_0, 2) X(Q4_1, 3) X(Q5_0, 6) X(Q5_1, 7) X(IQ4_NL, 20) X(MXFP4, 39) X(NVFP4, 40)

/* Return the nibbles of weights 4k to 4k + 3, from four words in the layout that `nibble_at` reads. */
INLINE words nibbles_of(Blocks blocks, int64_t at, int k) { return nibbles(word(blocks, at + k % 4), k / 4); }

/* ---- Q8_0: [ d 2 ]  bytes 32 ---- */

INLINE Weight q8_0_weight(Block block, int i) { return (Weight){(int8_t)block.bytes[2 + i], 0}; }

INLINE void q8_0_unpack(Blocks blocks, UNUSED uint32_t group, words codes[8]) {
    EACH_K codes[k] = word(blocks, k) ^ (uint32_t)BYTE_BIAS * BYTES;
}

static const Format Q8_0_FORMAT = {
    .values = 32, .size = 34, .head = 2, .part = 32, .weight = q8_0_weight,
    .streams = 1, .bits = 8, .bias = BYTE_BIAS, .unpack = q8_0_unpack,
};

/* ---- Q4_0: [ d 2 ]  nibbles 16 ---- */

INLINE Weight q4_0_weight(Block block, int i) { return (Weight){nibble_at(block, 2, i) - 8, 0}; }

INLINE void q4_unpack(Blocks blocks, UNUSED uint32_t group, words codes[8]) {
    EACH_K codes[k] = nibbles_of(blocks, 0, k);
}

static const Format Q4_0_FORMAT = {
    .values = 32, .size = 18, .head = 2, .part = 32, .weight = q4_0_weight,
    .streams = 1, .bits = 4, .bias = 8, .unpack = q4_unpack,
};

/* ---- Q4_1: [ d 2 | minimum 2 ]  nibbles 16 ---- */

INLINE Weight q4_1_weight(Block block, int i) { return (Weight){nibble_at(block, 4, i), 1}; }

static const Format Q4_1_FORMAT = {
    .values = 32, .size = 20, .head = 4, .part = 32, .minimum_sign = 1, .weight = q4_1_weight,
    .bits = 4, .unpack = q4_unpack,
};

/* ---- Q5_0: [ d 2 ]  fifth bits 4 | nibbles 16 ---- */

INLINE int q5_code(Block block, int at, int i) { return bits_at(block, at, i, 1) << 4 | nibble_at(block, at + 4, i); }
INLINE Weight q5_0_weight(Block block, int i) { return (Weight){q5_code(block, 2, i) - 16, 0}; }
INLINE void q5_arrange(Body body) { body[0] = spread_bits(body[0]); }

INLINE void q5_unpack(Blocks blocks, UNUSED uint32_t group, words codes[8]) {
    EACH_K codes[k] = spread_bits_of(word(blocks, 0), k, 4) | nibbles_of(blocks, 1, k);
}

static const Format Q5_0_FORMAT = {
    .values = 32, .size = 22, .head = 2, .part = 32, .weight = q5_0_weight,
    .streams = 1, .bits = 5, .bias = 16, .arrange = q5_arrange, .unpack = q5_unpack,
};

/* ---- Q5_1: [ d 2 | minimum 2 ]  fifth bits 4 | nibbles 16 ---- */

INLINE Weight q5_1_weight(Block block, int i) { return (Weight){q5_code(block, 4, i), 1}; }

static const Format Q5_1_FORMAT = {
    .values = 32, .size = 24, .head = 4, .part = 32, .minimum_sign = 1, .weight = q5_1_weight,
    .bits = 5, .arrange = q5_arrange, .unpack = q5_unpack,
};

/* ---- IQ4_NL: [ d 2 ]  nibbles 16 ---- */

static const int8_t IQ4_VALUES[16] = {-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113};

INLINE Weight iq4_nl_weight(Block block, int i) { return (Weight){IQ4_VALUES[nibble_at(block, 2, i)], 0}; }

INLINE void iq4_nl_unpack(Blocks blocks, UNUSED uint32_t group, words codes[8]) {
    EACH_K codes[k] = look_up(IQ4_VALUES, BYTE_BIAS, nibbles_of(blocks, 0, k));
}

static const Format IQ4_NL_FORMAT = {
    .values = 32, .size = 18, .head = 2, .part = 32, .weight = iq4_nl_weight,
    .bits = 8, .bias = BYTE_BIAS, .unpack = iq4_nl_unpack,
};

/* ---- MXFP4: [ e 1 ]  nibbles 16, with the scale 2^(e - 128) ---- */

static const int8_t FP4_VALUES[16] = {0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12};
enum { FP4_BIAS = 12 };

INLINE Weight mxfp4_weight(Block block, int i) { return (Weight){FP4_VALUES[nibble_at(block, 1, i)], 0}; }

INLINE float mxfp4_scale(Block block, UNUSED int i) {
    uint32_t exponent = block.bytes[0];
    return from_bits(exponent < 2 ? 0x00200000u << exponent : (exponent - 1) << 23);
}

INLINE void mxfp4_unpack(Blocks blocks, UNUSED uint32_t group, words codes[8]) {
    EACH_K codes[k] = look_up(FP4_VALUES, FP4_BIAS, nibbles_of(blocks, 0, k));
}

INLINE floats mxfp4_scales(Blocks blocks, UNUSED uint32_t part) {
    words exponent = from_bytes(blocks.head), is_tiny = (words)(exponent < 2);
    return (floats)((is_tiny & (exponent + 1) << 21) | (~is_tiny & (exponent - 1) << 23));
}

static const Format MXFP4_FORMAT = {
    .values = 32, .size = 17, .head = 1, .part = 32, .weight = mxfp4_weight, .scale = mxfp4_scale,
    .streams = 1, .bits = 5, .bias = FP4_BIAS, .unpack = mxfp4_unpack, .scales = mxfp4_scales,
};

/* ---- NVFP4: scales in E4M3 4 | nibbles 32, of which each part has 8 bytes. A scale of NaN counts as 0 ---- */

INLINE Weight nvfp4_weight(Block block, int i) {
    return (Weight){FP4_VALUES[bits_at(block, 4 + i / 16 * 8 + i % 8, i / 8 % 2 * 4, 4)], 0};
}

INLINE float nvfp4_scale(Block block, int i) {
    return block.bytes[i / 16] == E4M3_NAN ? 0 : e4m3_magnitude(block.bytes[i / 16]);
}

INLINE void nvfp4_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    EACH_K {
        words both = word(blocks, 1 + 4 * group + k / 4 * 2 + k % 2);
        codes[k] = look_up(FP4_VALUES, FP4_BIAS, nibbles(both, k / 2 % 2));
    }
}

INLINE floats nvfp4_scales(Blocks blocks, uint32_t part) {
    words bytes = word(blocks, 0) >> 8 * part & 255;
    return (floats)(e4m3_magnitudes(bytes) & (words)(bytes != E4M3_NAN));
}

static const Format NVFP4_FORMAT = {
    .values = 64, .size = 36, .part = 16, .halvings = 1, .weight = nvfp4_weight, .scale = nvfp4_scale,
    .bits = 5, .bias = FP4_BIAS, .unpack = nvfp4_unpack, .scales = nvfp4_scales,
};
