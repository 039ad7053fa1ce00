/* Includes TEMPLATE once for float and once for double.
 * REAL is the type, REAL_BITS its width, WORD an integer as wide, and NAME(x) a name for the type. */
#define REAL float
#define REAL_BITS 32
#define WORD int32_t
#define NAME(name) name##_f32
#include TEMPLATE
#undef REAL
#undef REAL_BITS
#undef WORD
#undef NAME

#define REAL double
#define REAL_BITS 64
#define WORD int64_t
#define NAME(name) name##_f64
#include TEMPLATE
#undef REAL
#undef REAL_BITS
#undef WORD
#undef NAME
