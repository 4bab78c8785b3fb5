// A ggml backend whose "GPUs" hand their work to the processor. gpu.py builds it and describes MESHD_TEST_GPUS.
// ggml installs no header for backends, so its structs (API version 3) are spelled out here. `unused` stands for optional calls.
#include <fcntl.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

typedef struct { void *name, *count, *device, *unused; } RegistryCalls;
typedef struct { int version; RegistryCalls calls; void *context; } Registry;
typedef struct {
    void *name, *description, *memory, *type, *properties, *start, *buffer_type, *host_buffer_type, *map;
    void *supports_op, *supports_buffer, *borrows, *unused2[3];
} DeviceCalls;
typedef struct { DeviceCalls calls; Registry *registry; struct Gpu *gpu; } Device;
typedef struct { void *name, *allocate, *unused, *alignment, *unused2[3], *is_host; } BufferTypeCalls;
typedef struct { BufferTypeCalls calls; Device *device; struct Gpu *gpu; } BufferType;
typedef struct Buffer Buffer;
typedef struct { int type; Buffer *buffer; int64_t shape[4]; size_t strides[4]; int op, parameters[16], flags; void *sources[2]; } Tensor;
typedef struct {
    void (*free)(Buffer *), *unused[3];
    void (*set)(Buffer *, Tensor *, const void *, size_t, size_t), (*get)(Buffer *, Tensor *, void *, size_t, size_t);
    void *set_2d, *get_2d, *copy, *unused2[2], *batched[3];
} BufferCalls;
struct Buffer { BufferCalls calls; BufferType *type; void *context; size_t size; };
typedef struct { void *name, *free, *unused[5], *wait, *unused2[4], *compute, *unused3[3]; } BackendCalls;
typedef struct { void *guid; BackendCalls calls; Device *device; void *processor; bool starved, broken; } Backend;
typedef struct { const char *name, *description; size_t free, total; int type; const char *id; bool abilities[5]; } Properties;

void *ggml_backend_dev_by_type(int), *ggml_backend_dev_init(void *, const char *), *ggml_backend_cpu_buffer_type(void);
void *ggml_backend_dev_backend_reg(void *), *ggml_backend_reg_get_proc_address(void *, const char *);
Buffer *ggml_backend_buft_alloc_buffer(void *, size_t), *ggml_backend_cpu_buffer_from_ptr(void *, size_t);
bool ggml_backend_dev_supports_op(void *, void *);
int ggml_backend_graph_compute(void *, void *), ggml_graph_n_nodes(void *);
void *ggml_graph_node(void *, int);
int64_t ggml_nelements(void *);
float *ggml_get_data(void *);
const char *ggml_op_desc(void *);
int64_t ggml_nrows(void *);
void ggml_log_internal(int, const char *, ...);
void ggml_backend_free(void *), ggml_abort(const char *, int, const char *, ...);

enum { PROCESSOR, DEDICATED, BUILT_IN, FAILED = -1, F32 = 0, MOST = 8, ERROR = 4, BORROWING_ROWS = 32, MAPS = 2 };

// As `Counts` in gpu.py. A split is one call to compute.
typedef struct { int64_t to_gpu, from_gpu, splits, used, peak, taken_by_others, nodes, from_pinned, most_pairs, watchdog_pairs; } Counts;

typedef struct Gpu {
    char name[16], kind[16], fault[16], only[16], trigger[512];
    long mb, real_mb, delay_us;
    size_t used;
    Counts *counts;
    void *last_graph;
    Device device;
    BufferType buffers, host_buffers;
} Gpu;

static Gpu gpus[MOST];
static size_t count;
static Registry registry;
static BufferCalls host_calls;
static Buffer *pinned[256];

static bool is_metal(Gpu *gpu) { return !strcmp(gpu->kind, "metal"); }

static bool has(Gpu *gpu, const char *fault) {
    bool triggered = !strcmp(gpu->trigger, "-") || access(gpu->trigger, F_OK) == 0;
    return triggered && !strcmp(gpu->fault, fault);
}

static const char *buffers_name(BufferType *type) { return type->gpu->name; }
static size_t alignment(BufferType *type) { return 64; }

static size_t left(Gpu *gpu, long mb) {
    size_t taken = gpu->used + (is_metal(gpu) ? 0 : gpu->counts->taken_by_others);
    return taken < (size_t)mb << 20 ? ((size_t)mb << 20) - taken : 0;
}

static void note_use(Gpu *gpu, size_t used) {
    gpu->counts->used = gpu->used = used;
    if (gpu->counts->peak < gpu->counts->used) gpu->counts->peak = gpu->counts->used;
}

static void unmap(Buffer *buffer) { note_use(buffer->type->gpu, buffer->type->gpu->used - buffer->size); }

static void release(Buffer *buffer) {
    unmap(buffer);
    host_calls.free(buffer);
}

// As `ggml_metal_rsets_free`, which a static destructor calls.
__attribute__((destructor)) static void check_buffers(void) {
    for (size_t i = 0; i < count; i++)
        if (is_metal(&gpus[i]) && gpus[i].used) {
            fputs("GGML_ASSERT([rsets->data count] == 0) failed\n", stderr);
            abort();
        }
}

static void set(Buffer *buffer, Tensor *tensor, const void *data, size_t offset, size_t size) {
    buffer->type->gpu->counts->to_gpu += size;
    for (size_t i = 0; i < sizeof pinned / sizeof *pinned; i++)
        if (pinned[i] && (uintptr_t)data - (uintptr_t)pinned[i]->context < pinned[i]->size) buffer->type->gpu->counts->from_pinned += size;
    memcpy((char *)ggml_get_data(tensor) + offset, data, size);
}

static void get(Buffer *buffer, Tensor *tensor, void *data, size_t offset, size_t size) {
    buffer->type->gpu->counts->from_gpu += size;
    memcpy(data, (char *)ggml_get_data(tensor) + offset, size);
}

static Buffer *allocate_plainly(size_t size) {
    Buffer *buffer = ggml_backend_buft_alloc_buffer(ggml_backend_cpu_buffer_type(), size);
    if (buffer) host_calls = buffer->calls;
    return buffer;
}

static Buffer **among_pinned(Buffer *buffer) {
    Buffer **place = pinned;
    while (*place != buffer) place++;
    return place;
}

static void unpin(Buffer *buffer) {
    *among_pinned(buffer) = NULL;
    host_calls.free(buffer);
}

// Pinned memory. If there is none, CUDA and Vulkan hand out plain memory.
static Buffer *allocate_on_host(BufferType *type, size_t size) {
    Buffer *buffer = allocate_plainly(size);
    if (!buffer || has(type->gpu, "cannot-pin")) return buffer;
    buffer->type = type, buffer->calls.free = unpin;
    return *among_pinned(NULL) = buffer;
}

static const char *host_buffers_name(BufferType *type) { return "Vulkan_Host"; }
static bool is_host(BufferType *type) { return true; }

// The memory is the host's, but it does not say so. ggml therefore copies to and from it, as for a real GPU.
static Buffer *adopt(BufferType *type, Buffer *buffer, void (*free)(Buffer *)) {
    if (!buffer) return NULL;
    buffer->type = type;
    BufferCalls *calls = &buffer->calls;
    calls->free = free, calls->set = set, calls->get = get;
    calls->set_2d = calls->get_2d = calls->copy = calls->batched[0] = calls->batched[1] = calls->batched[2] = NULL;
    note_use(type->gpu, type->gpu->used + buffer->size);
    return buffer;
}

static Buffer *allocate(BufferType *type, size_t size) {
    bool is_granted = is_metal(type->gpu) || size <= left(type->gpu, type->gpu->real_mb);
    return is_granted ? adopt(type, allocate_plainly(size), release) : NULL;
}

static Buffer *map(Device *device, void *memory, size_t size, size_t largest_tensor) {
    return adopt(&device->gpu->buffers, ggml_backend_cpu_buffer_from_ptr(memory, size), unmap);
}

// As `ggml_metal_synchronize`, which has no result.
static void wait_for(Backend *backend) {
    if (!backend->starved) return;
    ggml_log_internal(ERROR, "ggml_metal_synchronize: error: command buffer 0 failed with status 5\n");
    ggml_log_internal(ERROR, "error: Insufficient Memory (00000008:kIOGPUCommandBufferCallbackErrorOutOfMemory)\n");
    backend->broken = true;
}

static bool has_only_products(void *graph) {
    for (int i = 0; i < ggml_graph_n_nodes(graph); i++)
        if (strcmp(ggml_op_desc(ggml_graph_node(graph, i)), "MUL_MAT")) return false;
    return true;
}

// As CUDA does when a kernel finds no scratch memory.
static void abort_for_memory(void) {
    ggml_log_internal(ERROR, "CUDA error: out of memory\n");
    ggml_abort("/build/ggml/src/stand-in.c", 99, "CUDA error");
}

// Linux resets an AMD GPU whose job takes 2 s. Attention is one job, whose time grows with its queries times its keys.
// Vulkan then throws an exception that nothing catches.
static void watch_attention(Counts *counts, void *graph) {
    for (int i = 0; i < ggml_graph_n_nodes(graph); i++) {
        Tensor *node = ggml_graph_node(graph, i), *queries = node->sources[0], *keys = node->sources[1];
        if (strcmp(ggml_op_desc(node), "FLASH_ATTN_EXT")) continue;
        int64_t pairs = queries->shape[1] * keys->shape[1];
        if (pairs > counts->most_pairs) counts->most_pairs = pairs;
        if (counts->watchdog_pairs && pairs > counts->watchdog_pairs) {
            fputs("terminate called after throwing an instance of 'vk::DeviceLostError'\n", stderr);
            fputs("  what():  vk::Queue::submit: ErrorDeviceLost\n", stderr);
            abort();
        }
    }
}

static int compute(Backend *backend, void *graph) {
    Gpu *gpu = backend->device->gpu;
    if (backend->broken) {
        ggml_log_internal(ERROR, "ggml_metal_graph_compute: backend is in error state from a previous command buffer failure\n");
        return FAILED;
    }
    backend->starved |= is_metal(gpu) && gpu->used + gpu->counts->taken_by_others > (size_t)gpu->real_mb << 20;
    if (backend->starved) return 0;
    bool is_model = !has_only_products(graph);
    bool affected = is_model || strcmp(gpu->only, "models");
    if (affected && has(gpu, "aborts")) {
        fputs("GPU error: the kernel was compiled for another driver\n", stderr);
        ggml_abort("/build/ggml/src/stand-in.c", 88, "GPU error");
    }
    if (is_model && has(gpu, "overflows") && left(gpu, gpu->mb) < (size_t)gpu->mb << 19) abort_for_memory();
    watch_attention(gpu->counts, graph);
    gpu->counts->splits++;
    gpu->counts->nodes += ggml_graph_n_nodes(graph);
    if (affected && has(gpu, "complains")) {
        ggml_log_internal(ERROR, "out of memory\n");
        return 0;
    }
    if (affected && has(gpu, "fails")) return FAILED;
    while (affected && has(gpu, "hangs")) sleep(1);
    bool repeated = !is_model && graph == gpu->last_graph;
    gpu->last_graph = graph;
    if (gpu->delay_us < 0 && repeated) return 0;  // the result is still there
    if (gpu->delay_us > 0) usleep(gpu->delay_us);
    int status = ggml_backend_graph_compute(backend->processor, graph);
    int *result = ggml_graph_node(graph, -1);  // a tensor begins with its type
    if (affected && has(gpu, "miscomputes") && *result == F32)
        for (int64_t i = 0; i < ggml_nelements(result); i += 2) ggml_get_data(result)[i] *= -1;
    return status;
}

static const char *backend_name(Backend *backend) { return backend->device->gpu->name; }

static void stop(Backend *backend) {
    ggml_backend_free(backend->processor);
    free(backend);
}

static Backend *start(Device *device, const char *options) {
    static char guid[16] = "meshd stand-in";
    if (has(device->gpu, "refuses")) {
        fputs("Shared memory size too small for matrix multiplication.\n", stderr);
        return NULL;
    }
    void *cpu = ggml_backend_dev_by_type(PROCESSOR);
    void (*use_threads)(void *, int) = ggml_backend_reg_get_proc_address(ggml_backend_dev_backend_reg(cpu), "ggml_backend_set_n_threads");
    Backend *backend = malloc(sizeof *backend);
    *backend = (Backend){guid, {.name = backend_name, .free = stop, .wait = wait_for, .compute = compute}, device, ggml_backend_dev_init(cpu, NULL)};
    use_threads(backend->processor, 1);
    return backend;
}

static const char *name(Device *device) { return device->gpu->name; }
static const char *description(Device *device) { return "Stand-in GPU"; }
static void memory(Device *device, size_t *free, size_t *total) {
    *total = (size_t)device->gpu->mb << 20;
    *free = left(device->gpu, device->gpu->mb);
}

static int type(Device *device) { return strcmp(device->gpu->kind, "built-in") ? DEDICATED : BUILT_IN; }
static BufferType *buffer_type(Device *device) { return &device->gpu->buffers; }
static BufferType *host_buffer_type(Device *device) { return is_metal(device->gpu) ? NULL : &gpus[0].host_buffers; }
static bool supports_op(Device *device, void *op) { return ggml_backend_dev_supports_op(ggml_backend_dev_by_type(PROCESSOR), op); }
static bool supports_buffer(Device *device, BufferType *type) { return type == buffer_type(device); }

// Whether an operator has so many rows that its weights are copied from the host. The rule is that of CUDA and Vulkan.
static bool borrows(Device *device, Tensor *op) {
    const char *kind = ggml_op_desc(op);
    if (!strcmp(kind, "GET_ROWS")) return false;
    if (!strcmp(kind, "MUL_MAT")) return op->shape[1] >= BORROWING_ROWS;
    if (!strcmp(kind, "MUL_MAT_ID") || !strncmp(kind, "ROPE", 4)) return op->shape[2] >= BORROWING_ROWS;
    return ggml_nrows(op) >= BORROWING_ROWS;
}

static void properties(Device *device, Properties *found) {
    *found = (Properties){.name = name(device), .description = description(device), .type = type(device)};
    found->abilities[MAPS] = is_metal(device->gpu);
    memory(device, &found->free, &found->total);
}

static const char *registry_name(Registry *registry) { return "Vulkan"; }
static size_t device_count(Registry *registry) { return count; }
static Device *device_at(Registry *registry, size_t index) { return &gpus[index].device; }

// Those of the file, which a test reads while the GPU is in use.
static Counts *counts_in(const char *path) {
    if (!strcmp(path, "-")) return calloc(1, sizeof(Counts));
    return mmap(NULL, sizeof(Counts), PROT_READ | PROT_WRITE, MAP_SHARED, open(path, O_RDWR), 0);
}

Registry *ggml_backend_init(void) {
    if (registry.version) return &registry;
    registry = (Registry){3, {registry_name, device_count, device_at}};
    const char *line = getenv("MESHD_TEST_GPUS");
    for (int length; line && count < MOST; line += length, count++) {
        Gpu *gpu = &gpus[count];
        char counts[512];
        const char *format = "%ld %ld %15s %ld %15s %15s %511[^;];%511[^;];%n";
        if (sscanf(line, format, &gpu->mb, &gpu->real_mb, gpu->kind, &gpu->delay_us, gpu->fault, gpu->only, gpu->trigger, counts, &length) < 8)
            break;
        gpu->counts = counts_in(counts);
        if (has(gpu, "crashes")) raise(SIGSEGV);
        snprintf(gpu->name, sizeof gpu->name, is_metal(gpu) ? "MTL%d" : "Vulkan%d", (int)count);
        DeviceCalls calls = {
            name, description, memory, type, properties, start, buffer_type, host_buffer_type, map, supports_op, supports_buffer, borrows};
        gpu->device = (Device){calls, &registry, gpu};
        gpu->buffers = (BufferType){{.name = buffers_name, .allocate = allocate, .alignment = alignment}, &gpu->device, gpu};
        BufferTypeCalls on_host = {.name = host_buffers_name, .allocate = allocate_on_host, .alignment = alignment, .is_host = is_host};
        gpu->host_buffers = (BufferType){on_host, &gpu->device, gpu};
    }
    return &registry;
}
