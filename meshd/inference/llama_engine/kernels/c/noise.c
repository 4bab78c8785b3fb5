/* The sampling loop that hashes every token ID. `reaching` in worker/decoding/noise.py is the reference
 * implementation. */
#include "kernels.h"

EXPORT void noise_reaching(uint64_t key, int64_t size, uint64_t least, uint8_t *reaches) {
    uint64_t state = key;
    for (int64_t id = 0; id < size; id++) {
        uint64_t mixed = (state ^ state >> 30) * 0xBF58476D1CE4E5B9;
        reaches[id] = (mixed ^ mixed >> 27) * 0x94D049BB133111EB >= least;
        state += 0x9E3779B97F4A7C15;
    }
}
