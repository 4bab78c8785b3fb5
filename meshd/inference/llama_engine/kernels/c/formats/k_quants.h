/* K-quants: blocks of 256 weights of 2 to 6 bits, whose parts (sub-blocks) have integer scales. `dmin` is the scale of
 * the parts' minimums. */
#pragma once
#include "small_blocks.h"

#define K_FORMATS(X) X(Q2_K, 10) X(Q3_K, 11) X(Q4_K, 12) X(Q5_K, 13) X(Q6_K, 14) X(IQ4_XS, 23)

/* Combine the `low` four and `high` two bits in each byte into a signed 6-bit scale. */
INLINE words signed_scales(words low, words high) { return (words)((octets)(low | high << 4) - 32); }

/* ---- Q2_K: a scale's and a minimum's nibble 16 | pairs of bits 64  [ d 2 | dmin 2 ] ---- */

INLINE Weight q2_k_weight(Block block, int i) {
    return (Weight){bits_at(block, i / 16, 0, 4) * pair_at(block, 16, i), bits_at(block, i / 16, 4, 4)};
}

INLINE void q2_k_arrange(Body body) { arrange_pairs(body + 4); }
INLINE void q2_k_unpack(Blocks blocks, uint32_t group, words codes[8]) { unpack_pairs(blocks, 4, group, codes); }
INLINE words q2_k_scales(Blocks blocks, int four) { return nibbles(word(blocks, four), 0); }
INLINE words q2_k_minimums(Blocks blocks, int four) { return nibbles(word(blocks, four), 1); }

static const Format Q2_K_FORMAT = {
    .values = 256, .size = 84, .head = 4, .head_at = 80, .part = 16, .minimum_sign = -1, .weight = q2_k_weight,
    .bits = 2, .arrange = q2_k_arrange, .unpack = q2_k_unpack,
    .part_scales = q2_k_scales, .part_minimums = q2_k_minimums,
};

/* ---- Q3_K: third bits 32 | pairs of bits 64 | scales' nibbles 8 | scales' high bits 4  [ d 2 ] ---- */

INLINE Weight q3_k_weight(Block block, int i) {
    int part = i / 16, code = bits_at(block, i % 32, i / 32, 1) << 2 | pair_at(block, 32, i);
    int scale = bits_at(block, 96 + part % 8, part / 8 * 4, 4) | bits_at(block, 104 + part % 4, part / 4 * 2, 2) << 4;
    return (Weight){(scale - 32) * (code - 4), 0};
}

/* Repack each group as three words with one code per nibble. The nibbles' top bits encode a fourth such word. */
INLINE void q3_k_arrange(Body body) {
    words arranged[24];
    NO_UNROLL for (uint32_t group = 0; group < 8; group++) {
        words four[4] = {{0}};
        EACH_K four[k / 2] |= ((body[k] >> group & BYTES) << 2 | pairs_of(body + 8, group, k)) << k % 2 * 4;
        UNROLL for (int at = 0; at < 3; at++) arranged[3 * group + at] = four[at] | (four[3] << (3 - at) & 0x88888888);
    }
    NO_UNROLL for (int at = 0; at < 24; at++) body[at] = arranged[at];
}

INLINE void q3_k_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    words four[4] = {word(blocks, 3 * group), word(blocks, 3 * group + 1), word(blocks, 3 * group + 2), {0}};
    UNROLL for (int at = 0; at < 3; at++) four[3] |= (four[at] & 0x88888888) >> (3 - at);
    EACH_K codes[k] = four[k / 2] >> k % 2 * 4 & 7 * BYTES;
}

INLINE words q3_k_scales(Blocks blocks, int four) {
    return signed_scales(nibbles(word(blocks, 24 + four % 2), four / 2), word(blocks, 26) >> 2 * four & 3 * BYTES);
}

static const Format Q3_K_FORMAT = {
    .values = 256, .size = 110, .head = 2, .head_at = 108, .part = 16, .weight = q3_k_weight,
    .bits = 3, .bias = 4, .arrange = q3_k_arrange, .unpack = q3_k_unpack, .part_scales = q3_k_scales,
};

/* ---- Q4_K: [ d 2 | dmin 2 ]  scales 4 | minimums 4 | nibbles of both 4 | nibbles 128 ----
 * Parts 0 to 3 have six bits of a byte each. Parts 4 to 7 have the two bits above those, and a nibble. */

INLINE int six_bits_at(Block block, int part, int is_minimum) {
    int at = 4 + 4 * is_minimum + part % 4;
    if (part < 4) return bits_at(block, at, 0, 6);
    return bits_at(block, at, 6, 2) << 4 | bits_at(block, 12 + part % 4, 4 * is_minimum, 4);
}

INLINE int k_nibble_at(Block block, int at, int i) {
    return bits_at(block, at + i / 64 * 32 + i % 32, i / 32 % 2 * 4, 4);
}

INLINE Weight q4_k_weight(Block block, int i) {
    return (Weight){six_bits_at(block, i / 32, 0) * k_nibble_at(block, 16, i), six_bits_at(block, i / 32, 1)};
}

INLINE void q4_k_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    EACH_K codes[k] = nibbles(word(blocks, 3 + group / 2 * 8 + k), group % 2);
}

INLINE words six_bits_of(Blocks blocks, int four, int is_minimum) {
    words first = word(blocks, is_minimum);
    return four ? (first >> 2 & 0x30 * BYTES) | nibbles(word(blocks, 2), is_minimum) : first & 63 * BYTES;
}

INLINE words q4_k_scales(Blocks blocks, int four) { return six_bits_of(blocks, four, 0); }
INLINE words q4_k_minimums(Blocks blocks, int four) { return six_bits_of(blocks, four, 1); }

static const Format Q4_K_FORMAT = {
    .values = 256, .size = 144, .head = 4, .part = 32, .minimum_sign = -1, .weight = q4_k_weight,
    .streams = 1, .bits = 4, .unpack = q4_k_unpack, .part_scales = q4_k_scales, .part_minimums = q4_k_minimums,
};

/* ---- Q5_K: [ d 2 | dmin 2 ]  scales and minimums as in Q4_K 12 | fifth bits 32 | nibbles 128 ---- */

INLINE Weight q5_k_weight(Block block, int i) {
    int code = bits_at(block, 16 + i % 32, i / 32, 1) << 4 | k_nibble_at(block, 48, i);
    return (Weight){six_bits_at(block, i / 32, 0) * code, six_bits_at(block, i / 32, 1)};
}

INLINE void q5_k_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    EACH_K {
        words high = word(blocks, 3 + k) >> group & BYTES;
        codes[k] = high << 4 | nibbles(word(blocks, 11 + group / 2 * 8 + k), group % 2);
    }
}

static const Format Q5_K_FORMAT = {
    .values = 256, .size = 176, .head = 4, .part = 32, .minimum_sign = -1, .weight = q5_k_weight,
    .streams = 1, .bits = 5, .unpack = q5_k_unpack, .part_scales = q4_k_scales, .part_minimums = q4_k_minimums,
};

/* ---- Q6_K: nibbles 128 | fifth and sixth bits 64 | scales 16  [ d 2 ] ---- */

INLINE Weight q6_k_weight(Block block, int i) {
    int code = bits_at(block, i / 128 * 64 + i % 64, i / 64 % 2 * 4, 4) | pair_at(block, 128, i) << 4;
    return (Weight){(int8_t)block.bytes[192 + i / 16] * (code - 32), 0};
}

/* Repack each group as six words with one code per byte. The bytes' top bits encode two more such words. */
INLINE void q6_k_arrange(Body body) {
    words arranged[48], codes[8];
    NO_UNROLL for (uint32_t group = 0; group < 8; group++) {
        Body low = body + group / 4 * 16 + group % 2 * 8;
        EACH_K codes[k] = nibbles(low[k], group / 2 % 2) | pairs_of(body + 32, group, k) << 4;
        UNROLL for (int k = 0; k < 6; k++)
            arranged[6 * group + k] = codes[k] | (codes[6 + k / 3] << (6 - k % 3 * 2) & 0xc0c0c0c0);
    }
    NO_UNROLL for (int at = 0; at < 48; at++) body[at] = arranged[at];
}

INLINE void q6_k_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    words further[2] = {{0}, {0}};
    UNROLL for (int k = 0; k < 6; k++) {
        words stored = word(blocks, 6 * group + k);
        codes[k] = stored & 63 * BYTES;
        further[k / 3] |= (stored & 0xc0c0c0c0) >> (6 - k % 3 * 2);
    }
    codes[6] = further[0];
    codes[7] = further[1];
}

INLINE words q6_k_scales(Blocks blocks, int four) { return word(blocks, 48 + four); }

static const Format Q6_K_FORMAT = {
    .values = 256, .size = 210, .head = 2, .head_at = 208, .part = 16, .weight = q6_k_weight,
    .streams = 1, .bits = 6, .bias = 32, .arrange = q6_k_arrange, .unpack = q6_k_unpack, .part_scales = q6_k_scales,
};

/* ---- IQ4_XS: [ d 2 | scales' high bits 2 ]  scales' nibbles 4 | nibbles 128 ---- */

INLINE Weight iq4_xs_weight(Block block, int i) {
    int part = i / 32, scale = bits_at(block, 2, 2 * part, 2) << 4 | bits_at(block, 4, 4 * part, 4);
    return (Weight){(scale - 32) * IQ4_VALUES[nibble_at(block, 8 + 16 * part, i % 32)], 0};
}

INLINE void iq4_xs_unpack(Blocks blocks, uint32_t group, words codes[8]) {
    EACH_K codes[k] = look_up(IQ4_VALUES, BYTE_BIAS, nibbles_of(blocks, 1 + 4 * group, k));
}

INLINE words iq4_xs_scales(Blocks blocks, int four) {
    words high = from_shorts(blocks.head + 2 * LANES) >> 8 * four;
    return signed_scales(fields_as_bytes(word(blocks, 0) >> 16 * four, 4), fields_as_bytes(high, 2));
}

static const Format IQ4_XS_FORMAT = {
    .values = 256, .size = 136, .head = 4, .part = 32, .weight = iq4_xs_weight,
    .streams = 1, .bits = 8, .bias = BYTE_BIAS, .unpack = iq4_xs_unpack, .part_scales = iq4_xs_scales,
};
