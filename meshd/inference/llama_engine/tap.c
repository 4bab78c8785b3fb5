// What llama.cpp calls before and after each step of its computation (ggml_backend_sched_eval_callback): writes rows over the
// result of the step `entry`, copies the result of the step `exit` and ends the computation there, unless it `goes_on`.
// Products with one of `weights` are left to `multiply` (products.py).
// `library.py` has the same in Python, which costs some 0.04 ms a layer, and much more while other Python threads are busy.
// It links to nothing: the library's functions come in by address.
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

struct step { // the beginning of struct ggml_tensor; read only where products.py has verified it
    int type;
    void *buffer;
    int64_t ne[4];
    size_t nb[4];
    int op;
    int32_t op_params[16], flags;
    void *source;
};

struct tap {
    const char *(*name)(const void *step);
    size_t (*bytes)(const void *step);
    void (*get)(const void *step, void *rows, size_t offset, size_t size);
    void (*set)(void *step, const void *rows, size_t offset, size_t size);
    void (*multiply)(struct step *step);
    const char *entry, *exit; // "" for none
    void *rows;
    void **weights; // NULL: all
    struct step *skipped;
    size_t size, seen, goes_on, count, product; // `product` is the number of that operator, or 0 for no detour
};

static bool detoured(const struct step *step, const struct tap *tap) {
    if (!tap->product || (size_t)step->op != tap->product)
        return false;
    for (size_t i = 0; i < tap->count; i++)
        if (tap->weights[i] == step->source)
            return true;
    return !tap->weights;
}

bool tap(struct step *step, bool ask, struct tap *tap) {
    if (ask && detoured(step, tap)) {
        step->op = 0; // the library computes up to this step, and skips it
        tap->skipped = step;
        return true;
    }
    if (step == tap->skipped) {
        step->op = tap->product;
        tap->skipped = NULL;
        tap->multiply(step);
    }
    const char *name = tap->name(step);
    bool enters = strcmp(name, tap->entry) == 0, leaves = strcmp(name, tap->exit) == 0;
    if (ask)
        return enters || leaves;
    if (!(enters || leaves) || tap->bytes(step) != tap->size)
        return true;
    if (enters) {
        tap->set(step, tap->rows, 0, tap->size);
        tap->seen |= 1;
        return true;
    }
    tap->get(step, tap->rows, 0, tap->size);
    tap->seen |= 2;
    return tap->goes_on;
}
