/* What the kernels share.
 *
 * Each file is compiled once for each target (build.py), and RC(name) is a function's name for one of them. The arithmetic is the
 * same on every target, and in the numpy forms that stand in for the kernels: every addition stands in the source, in its order,
 * and wide registers only do for many coordinates at once what is done for one. So products are never fused with sums, and
 * nothing here is compiled with -ffast-math.
 */
#ifndef ROBUSTCOMP_COMMON_H
#define ROBUSTCOMP_COMMON_H

#include <stddef.h>
#include <stdint.h>
#include <string.h>

#define RC_JOIN(name, target) name##_##target
#define RC_NAME(name, target) RC_JOIN(name, target)
#define RC(name) RC_NAME(name, RC_TARGET)

/* Before a loop whose turns do not depend on each other: it is to be vectorised, and not to be unrolled first. */
#if defined(__clang__)
#define EACH_LANE _Pragma("clang loop vectorize(assume_safety) unroll(disable)")
#else
#define EACH_LANE _Pragma("GCC ivdep") _Pragma("GCC unroll 4")
#endif

#if defined(_WIN32)
#define RC_EXPORT __declspec(dllexport)
#else
#define RC_EXPORT __attribute__((visibility("default")))
#endif

#endif
