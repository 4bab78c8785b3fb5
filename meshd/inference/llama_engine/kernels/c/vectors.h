/* SIMD primitives. This file and dots.h hold all CPU-specific code. A vector has LANES 32-bit elements, and C's
 * operators apply elementwise, as in numpy. */
#pragma once
#include "kernels.h"

#if defined(__AVX512BW__)
#include <immintrin.h>
enum { LANES = 16, REGISTERS = 32 };
#elif defined(__AVX2__)
#include <immintrin.h>
enum { LANES = 8, REGISTERS = 16 };
#else
#include <arm_neon.h>
enum { LANES = 4, REGISTERS = 32 };
#endif

typedef int32_t ints __attribute__((vector_size(4 * LANES)));
typedef uint32_t words __attribute__((vector_size(4 * LANES)));
typedef int16_t shorts __attribute__((vector_size(4 * LANES)));
typedef uint8_t octets __attribute__((vector_size(4 * LANES)));
typedef float floats __attribute__((vector_size(4 * LANES)));

/* Read or write a value at a possibly unaligned address. */
#define LOAD(type, address) ({ type value_; __builtin_memcpy(&value_, (address), sizeof value_); value_; })
#define STORE(address, vector) ({ floats stored_ = (vector); __builtin_memcpy((address), &stored_, sizeof stored_); })

INLINE floats splat(float x) { return x - (floats){0}; }
INLINE floats to_floats(ints x) { return __builtin_convertvector(x, floats); }

#ifdef __AVX2__
/* Return the vector through an optimisation barrier, so that the compiler cannot replace the surrounding instructions
 * with slower ones. */
#define OPAQUE(vector) ({ __auto_type opaque_ = (vector); __asm__("" : "+v"(opaque_)); opaque_; })

/* Gather with broadcasts and blends: a broadcast from memory needs no vector unit, and a blend runs on any of them. */
INLINE __m256i gather_8(const uint32_t *table, const size_t indices[8]) {
    __m256i all = OPAQUE(_mm256_set1_epi32((int32_t)table[indices[0]]));
#define BLEND(lane) \
    all = _mm256_blend_epi32(all, OPAQUE(_mm256_set1_epi32((int32_t)table[indices[lane]])), 1 << (lane));
    BLEND(1) BLEND(2) BLEND(3) BLEND(4) BLEND(5) BLEND(6) BLEND(7)
#undef BLEND
    return all;
}
#endif

/* These functions are defined for each CPU type:
 *
 * fused_lanes(a, b, c)            returns a * b + c, rounded once
 * from_halves(p), from_shorts(p), from_bytes(p)
 *                                 load LANES values of float16, uint16 or uint8
 * look_up(table, bias, codes)     returns table[code] + bias for each byte
 * gather(table, indices)          returns table[indices[lane]] in each lane. x86's gather instruction is slower on
 *                                 most CPUs
 * transpose(v)                    transposes LANES vectors in place
 */
#if defined(__AVX512BW__)

INLINE floats fused_lanes(floats a, floats b, floats c) { return _mm512_fmadd_ps(a, b, c); }
INLINE floats from_halves(const void *p) { return _mm512_cvtph_ps(LOAD(__m256i, p)); }
INLINE words from_shorts(const void *p) { return (words)_mm512_cvtepu16_epi32(LOAD(__m256i, p)); }
INLINE words from_bytes(const void *p) { return (words)_mm512_cvtepu8_epi32(LOAD(__m128i, p)); }
INLINE words look_up(const int8_t *table, int bias, words codes) {
    __m128i biased = _mm_add_epi8(LOAD(__m128i, table), _mm_set1_epi8((char)bias));
    return (words)_mm512_shuffle_epi8(_mm512_broadcast_i32x4(biased), (__m512i)codes);
}
INLINE words gather(const uint32_t *table, const size_t indices[LANES]) {
    return (words)_mm512_inserti64x4(_mm512_castsi256_si512(gather_8(table, indices)), gather_8(table, indices + 8), 1);
}
#define ZIP_LOW 0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23
#define ZIP_HIGH 8, 24, 9, 25, 10, 26, 11, 27, 12, 28, 13, 29, 14, 30, 15, 31

#elif defined(__AVX2__)

INLINE floats fused_lanes(floats a, floats b, floats c) { return _mm256_fmadd_ps(a, b, c); }
INLINE floats from_halves(const void *p) { return _mm256_cvtph_ps(LOAD(__m128i, p)); }
INLINE words from_shorts(const void *p) { return (words)_mm256_cvtepu16_epi32(LOAD(__m128i, p)); }
INLINE words from_bytes(const void *p) { return (words)_mm256_cvtepu8_epi32(_mm_set_epi64x(0, LOAD(int64_t, p))); }
INLINE words look_up(const int8_t *table, int bias, words codes) {
    __m128i biased = _mm_add_epi8(LOAD(__m128i, table), _mm_set1_epi8((char)bias));
    return (words)_mm256_shuffle_epi8(_mm256_broadcastsi128_si256(biased), (__m256i)codes);
}
INLINE words gather(const uint32_t *table, const size_t indices[LANES]) { return (words)gather_8(table, indices); }

#else

INLINE floats fused_lanes(floats a, floats b, floats c) {
    return (floats)vfmaq_f32((float32x4_t)c, (float32x4_t)a, (float32x4_t)b);
}
INLINE floats from_halves(const void *p) { return (floats)vcvt_f32_f16(LOAD(float16x4_t, p)); }
INLINE words from_shorts(const void *p) { return (words)vmovl_u16(LOAD(uint16x4_t, p)); }
INLINE words from_bytes(const void *p) {
    return (words)vmovl_u16(vget_low_u16(vmovl_u8((uint8x8_t)vdup_n_u32(LOAD(uint32_t, p)))));
}
INLINE words look_up(const int8_t *table, int bias, words codes) {
    return (words)vqtbl1q_s8(vaddq_s8(vld1q_s8(table), vdupq_n_s8((int8_t)bias)), (uint8x16_t)codes);
}
INLINE words gather(const uint32_t *table, const size_t indices[LANES]) {
    return (words){table[indices[0]], table[indices[1]], table[indices[2]], table[indices[3]]};
}
#define ZIP_LOW 0, 4, 1, 5
#define ZIP_HIGH 2, 6, 3, 7

#endif

/* Gather from a 256-entry table, indexed by byte `at` of each of LANES words in memory. */
INLINE words gather_by_bytes(const uint32_t *table, const uint8_t *lanes, int at) {
#ifdef __AVX512BW__ /* The low five bits index within an eighth of the table; the rest select the eighth. */
    __m512i indices = (__m512i)(LOAD(words, lanes) >> 8 * at), found[8];
    UNROLL for (int i = 0; i < 8; i++, table += 2 * LANES)
        found[i] = _mm512_permutex2var_epi32(LOAD(__m512i, table), indices, LOAD(__m512i, table + LANES));
    UNROLL for (int half = 4; half; half /= 2) {
        __mmask16 is_upper = _mm512_test_epi32_mask(indices, _mm512_set1_epi32(32 * half));
        UNROLL for (int i = 0; i < 4; i++)
            if (i < half) found[i] = _mm512_mask_blend_epi32(is_upper, found[i], found[i + half]);
    }
    return (words)found[0];
#else
    size_t indices[LANES];
    UNROLL for (int lane = 0; lane < LANES; lane++) indices[lane] = lanes[4 * lane + at];
    return gather(table, indices);
#endif
}

/* Gather from a table, indexed by the low or the `high` half of each of LANES words in memory. */
INLINE words gather_by_shorts(const uint32_t *table, const words *lanes, int high) {
    size_t indices[LANES];
    UNROLL for (int lane = 0; lane < LANES; lane++) indices[lane] = ((const uint16_t *)lanes)[2 * lane + high];
    return gather(table, indices);
}

/* Prepare the low nibbles of bytes below 128 for `look_up`. x86 ignores the higher bits, so it needs no mask. */
INLINE words low_nibbles_to_look_up(words bytes) { return LANES == 4 ? bytes & 0x0f0f0f0f : bytes; }

#ifdef ZIP_LOW
/* Each round interleaves the first half of the vectors with the second. */
INLINE void transpose(floats v[LANES]) {
    UNROLL for (int round = 1; round < LANES; round *= 2) {
        floats zipped[LANES];
        UNROLL for (int i = 0; i < LANES / 2; i++) {
            zipped[2 * i] = __builtin_shufflevector(v[i], v[i + LANES / 2], ZIP_LOW);
            zipped[2 * i + 1] = __builtin_shufflevector(v[i], v[i + LANES / 2], ZIP_HIGH);
        }
        UNROLL for (int i = 0; i < LANES; i++) v[i] = zipped[i];
    }
}
#else
/* AVX2 shuffles are fast only within each half of a vector, so transpose the four quadrants and then swap two of
 * them. */
INLINE void transpose(floats v[LANES]) {
    floats a[LANES], b[LANES];
    UNROLL for (int i = 0; i < LANES; i += 2) {
        a[i] = _mm256_unpacklo_ps(v[i], v[i + 1]);
        a[i + 1] = _mm256_unpackhi_ps(v[i], v[i + 1]);
    }
    UNROLL for (int i = 0; i < LANES; i += 2) {
        int from = i / 4 * 4 + i % 4 / 2;
        b[i] = _mm256_shuffle_ps(a[from], a[from + 2], 0x44);
        b[i + 1] = _mm256_shuffle_ps(a[from], a[from + 2], 0xee);
    }
    UNROLL for (int i = 0; i < 4; i++) {
        v[i] = _mm256_permute2f128_ps(b[i], b[i + 4], 0x20);
        v[i + 4] = _mm256_permute2f128_ps(b[i], b[i + 4], 0x31);
    }
}
#endif

/* For attention, these functions are also defined for each CPU type:
 *
 * higher_lanes(a, b)              returns the elementwise maximum, or NaN where b is NaN
 * splat_half(p)                   broadcasts one float16 to all lanes
 * four_columns(rows, at, out)     sets lane i of out[k] to word k of the 16 bytes at rows[i] + at
 */
#if defined(__AVX512BW__)

INLINE floats higher_lanes(floats a, floats b) { return _mm512_max_ps(a, b); }
INLINE floats splat_half(const void *p) { return _mm512_cvtph_ps(_mm256_set1_epi16(LOAD(int16_t, p))); }
INLINE floats every_fourth(const char **rows, int at) {
    __m256 low = _mm256_set_m128(LOAD(__m128, rows[4] + at), LOAD(__m128, rows[0] + at));
    __m256 high = _mm256_set_m128(LOAD(__m128, rows[12] + at), LOAD(__m128, rows[8] + at));
    return _mm512_insertf32x8(_mm512_castps256_ps512(low), high, 1);
}
INLINE floats zip_fours(floats a, floats b, int high) {
    return high ? _mm512_unpackhi_ps(a, b) : _mm512_unpacklo_ps(a, b);
}

#elif defined(__AVX2__)

INLINE floats higher_lanes(floats a, floats b) { return _mm256_max_ps(a, b); }
INLINE floats splat_half(const void *p) { return _mm256_cvtph_ps(_mm_set1_epi16(LOAD(int16_t, p))); }
INLINE floats every_fourth(const char **rows, int at) {
    floats both = _mm256_set_m128(LOAD(__m128, rows[4] + at), LOAD(__m128, rows[0] + at));
    __asm__("" : "+x"(both)); /* Otherwise the compiler shuffles the halves separately, at twice the cost. */
    return both;
}
INLINE floats zip_fours(floats a, floats b, int high) {
    return high ? _mm256_unpackhi_ps(a, b) : _mm256_unpacklo_ps(a, b);
}

#else

INLINE floats higher_lanes(floats a, floats b) { return (floats)vmaxq_f32((float32x4_t)a, (float32x4_t)b); }
INLINE floats splat_half(const void *p) { return (floats)vcvt_f32_f16((float16x4_t)vdup_n_u16(LOAD(uint16_t, p))); }
INLINE floats every_fourth(const char **rows, int at) { return LOAD(floats, rows[0] + at); }
INLINE floats zip_fours(floats a, floats b, int high) {
    return (floats)vzipq_f32((float32x4_t)a, (float32x4_t)b).val[high];
}

#endif

INLINE void four_columns(const char **rows, int at, words out[4]) {
    floats given[4], zipped[4];
    UNROLL for (int i = 0; i < 4; i++) given[i] = every_fourth(rows + i, at);
    UNROLL for (int i = 0; i < 4; i++) zipped[i] = zip_fours(given[i / 2], given[i / 2 + 2], i % 2);
    UNROLL for (int i = 0; i < 4; i++) out[i] = (words)zip_fours(zipped[i / 2], zipped[i / 2 + 2], i % 2);
}
