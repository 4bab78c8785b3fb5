/* The interface of the self-test in fingerprint.c, which verifies a build. */
#pragma once
#include "kernels.h"

enum { FINGERPRINT_BYTES = 4 << 20, FINGERPRINT_ROWS = 70 };

/* The self-test suites, mirrored by `Suite` in native.py. */
enum {
    SUITE_COMMON,
    SUITE_FURTHER_WEIGHTS,
    SUITE_Q8_KV,
    SUITE_HEAD_PRODUCTS,
    SUITE_SPARSE_ATTENTION,
    SUITE_INDEXER,
    SUITE_FURTHER_OPERATORS,
    SUITES,
};

/* Run a suite's kernels on synthetic inputs of up to FINGERPRINT_ROWS rows, and return a hash of the outputs. The
 * threads are simulated sequentially. */
EXPORT uint64_t fingerprint(int suite, int64_t rows, int threads, char memory[FINGERPRINT_BYTES]);
