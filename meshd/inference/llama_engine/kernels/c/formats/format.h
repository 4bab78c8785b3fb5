/* The descriptor of a weight type, and the unpacking helpers that several types share.
 *
 * A row of weights consists of *blocks*. A block's *head* holds its float scales, and the rest is its *body*. Each
 * type's section begins with its GGUF block layout: each field with its size in bytes, and the head in brackets. `d` is
 * a half-precision scale. The formats are those of llama.cpp.
 */
#pragma once
#include "../dots.h"

enum {
    SPAN = 256,           /* This many weights of a row are unpacked together; no block is longer. */
    GROUP = 32,           /* One call of `unpack` yields this many weights. */
    GRID_WORDS = 2048,    /* The largest codebook has this many words; see grids.h. */
    MOST_TYPES = 64,      /* All ggml type IDs are below this limit. */
    BYTES = 0x01010101,   /* Multiplying a byte by this repeats it four times. */
    NIBBLES = 15 * BYTES, /* This mask selects the low half of each byte. */
};

/* One block in its GGUF layout. A weight's value is `scale * whole + minimum_scale * minimum`. */
typedef struct { const uint8_t *bytes; const uint32_t *grid; } Block;
typedef struct { int whole, minimum; } Weight;

/* The packed blocks of LANES rows. The rows are interleaved by field in the head, and by word in the body. */
typedef struct { const uint8_t *head, *body; const uint32_t *grid; } Blocks;
typedef words UnalignedWords __attribute__((aligned(1)));
typedef UnalignedWords *Body;

/* The descriptor of a weight type. Fields that do not apply to a type are left zero. */
typedef struct {
    int values, size;   /* A block holds `values` weights in `size` bytes. */
    int head, head_at;  /* The head takes `head` bytes at offset `head_at`. */
    int part;           /* 16 or 32 weights share a scale: an integer in 256-weight blocks, otherwise a float. */
    int halvings;       /* The block's scale is d / 2^halvings. */
    int minimum_sign;   /* The scale of the minimums is the head's second field times this sign. */
    int streams;        /* This enables a fast path for few rows. Enabling it for all types would compile slowly. */
    uint32_t grid_bits; /* This mask covers the bits that a codebook word may have set. */

    /* These scalar reference functions decode weight i. `scale` is needed only if d is not the head's first field. */
    Weight (*weight)(Block, int i);
    float (*scale)(Block, int i);

    /* The remaining fields describe vectorised decoding. A weight is `(code << doublings) - bias`, where an unsigned
     * code has `bits` bits. 8-bit codes are signed and offset by BYTE_BIAS. */
    int bits, doublings, bias;
    void (*arrange)(Body);                                  /* This reorders bits during packing, for fast unpacking. */
    void (*unpack)(Blocks, uint32_t group, words codes[8]); /* Byte i of codes[k] is for weight 4k + i of the group. */
    words (*part_scales)(Blocks, int four);                 /* Byte i is the signed scale of part 4 * four + i. */
    words (*part_minimums)(Blocks, int four);
    floats (*scales)(Blocks, uint32_t part);
} Format;

/* Return the format of a ggml type, or NULL if formats.h does not list it. */
const Format *format_of(int type);

INLINE int64_t bytes_in(const Format *format, int64_t weights) { return weights / format->values * format->size; }

/* ---- Helpers for the scalar reference ---- */

/* Return `count` bits of a block, starting `bit` bits after byte `at`. */
INLINE int bits_at(Block block, int at, int bit, int count) {
    const uint8_t *bytes = block.bytes + at + bit / 8;
    int two_bytes = bytes[0] | (bit % 8 + count > 8 ? bytes[1] << 8 : 0);
    return two_bytes >> bit % 8 & ((1 << count) - 1);
}

/* Return nibble i of a 16-byte field, counting all low nibbles first. */
INLINE int nibble_at(Block block, int at, int i) { return bits_at(block, at + i % 16, i / 16 * 4, 4); }

/* Return 2-bit value i of a 64-byte field. Each byte holds one weight from each of four groups. */
INLINE int pair_at(Block block, int at, int i) { return bits_at(block, at + i / 128 * 32 + i % 32, i / 32 % 4 * 2, 2); }

/* ---- Helpers for vectorised unpacking ---- */

#define EACH_K UNROLL for (int k = 0; k < 8; k++)

/* Load word `index` of the body for every row. */
INLINE words word(Blocks blocks, int64_t index) { return LOAD(words, blocks.body + 4 * index * LANES); }

INLINE words shifted_left(words w, int bits) { return bits < 0 ? w >> -bits : w << bits; }

/* Return the low or the `high` nibble of each byte. */
INLINE words nibbles(words w, uint32_t high) { return w >> 4 * high & NIBBLES; }

/* Expand the lowest four fields of `bits` bits to one byte each. */
INLINE words fields_as_bytes(words w, int bits) {
    uint32_t one = (1u << bits) - 1, two = (1u << 2 * bits) - 1;
    words halves = (w & two) | (w << (16 - 2 * bits) & two << 16);
    return (halves & one * 0x00010001) | (halves << (8 - bits) & one * 0x01000100);
}

/* Exchange the bits of `mask` with those `distance` above them. */
INLINE words swap_bits(words bits, uint32_t mask, int distance) {
    words differing = (bits ^ bits >> distance) & mask;
    return bits ^ differing ^ differing << distance;
}

/* Move a group's 32 single bits into the bytes of their weights: bit 8l + 4h + i goes to 8i + 4h + l. */
INLINE words spread_bits(words bits) { return swap_bits(swap_bits(bits, 0x00aa00aa, 7), 0x0000cccc, 14); }

/* Transpose 16 pairs of bits: pair i of byte k becomes pair k of byte i. */
INLINE words spread_pairs(words pairs) { return swap_bits(swap_bits(pairs, 0x00cc00cc, 6), 0x0000f0f0, 12); }

/* Extract the bits of weights 4k to 4k + 3 from a result of `spread_bits`, as bit `to` of each byte. */
INLINE words spread_bits_of(words spread, int k, int to) {
    return shifted_left(spread, to - k % 2 * 4 - k / 2) & (uint32_t)BYTES << to;
}

/* Return the 2-bit values of a group's weights 4k to 4k + 3, from 16 words in the layout that `pair_at` reads. */
INLINE words pairs_of(Body pairs, uint32_t group, int k) {
    return pairs[group / 4 * 8 + k] >> group % 4 * 2 & 3 * BYTES;
}

/* Rearrange 16 words of 2-bit values so that each group occupies two consecutive words. */
INLINE void arrange_pairs(Body pairs) {
    NO_UNROLL for (int half = 0; half < 2; half++, pairs += 8) {
        words arranged[8] = {{0}};
        UNROLL for (int group = 0; group < 4; group++)
            EACH_K arranged[2 * group + k / 4] |= pairs_of(pairs, group, k) << k % 4 * 2;
        EACH_K pairs[k] = arranged[k];
    }
}

INLINE void unpack_pairs(Blocks blocks, int at, uint32_t group, words codes[8]) {
    EACH_K codes[k] = word(blocks, at + 2 * group + k / 4) >> k % 4 * 2 & 3 * BYTES;
}
