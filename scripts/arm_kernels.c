/* The aarch64 side of arm_kernels.py: calls kernels by name, and fetches the caller's memory page by page on first touch. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>

enum { PAGE = 4096, MAX_PAGES = 1 << 20 };
typedef uint64_t word;
typedef word (*kernel)(word, word, word, word, word, word, word, word, word, word, word, word);

static void *pages[MAX_PAGES];
static size_t page_count;

/* Only kernels fault, and they use no stdio, so the handler may. */
static void fetch_page(int signal, siginfo_t *fault, void *context) {
    void *page = (void *)((word)fault->si_addr / PAGE * PAGE);
    if (!page || page_count == MAX_PAGES) abort();
    if (mmap(page, PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) != page) abort();
    pages[page_count++] = page;
    fwrite(&page, sizeof page, 1, stdout);
    fflush(stdout);
    if (!fread(page, PAGE, 1, stdin)) abort();
}

/* Replaces glibc's, which clears whole cache lines and under qemu does not resume correctly after a page fault. */
void *memset(void *target, int value, size_t size) {
    for (volatile char *byte = target; size--;) *byte++ = value;
    return target;
}

int main(int argc, char **argv) {
    void *library = dlopen(argv[1], RTLD_NOW);
    struct { char name[64]; word arguments[12]; } call;
    sigaction(SIGSEGV, &(struct sigaction){.sa_sigaction = fetch_page, .sa_flags = SA_SIGINFO}, NULL);
    while (fread(&call, sizeof call, 1, stdin)) {
        kernel function = (kernel)dlsym(library, call.name);
        word *a = call.arguments;
        word reply[2] = {0, function(a[0], a[1], a[2], a[3], a[4], a[5], a[6], a[7], a[8], a[9], a[10], a[11])};
        fwrite(reply, sizeof reply, 1, stdout);
        for (size_t i = 0; i < page_count; i++) {
            fwrite(pages[i], PAGE, 1, stdout);
            munmap(pages[i], PAGE);
        }
        page_count = 0;
        fflush(stdout);
    }
}
