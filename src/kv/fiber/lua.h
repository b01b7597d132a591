/* Pause points for Lua's C code. build.rs includes this before Lua's files, and the files in
   patches/ insert the macros.

   Every loop whose length a script controls offers a pause, at which the host reads the clock. A
   pause changes nothing, so it is safe anywhere. An error is not, so a script that was stopped
   continues to its next instruction, RAFTKV_COUNT or RAFTKV_CHECK. Before those it makes at most
   one pass over its data. */

#include <ctype.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>

/* Suspends the running fiber. Nothing else uses the Lua state until it resumes. */
void raftkv_pause(void);

/* The bytes that take some tens of microseconds to process. */
#define RAFTKV_LONG 65536

/* Accounts for work that takes about as long as processing this many bytes. */
static __thread size_t raftkv_work;
#define RAFTKV_SPEND(bytes) \
  ((raftkv_work += (bytes)) >= RAFTKV_LONG ? (raftkv_work = 0, raftkv_pause()) : (void)0)

/* For loop bodies that take up to about a microsecond. */
#define RAFTKV_PAUSE() RAFTKV_SPEND(64)

/* glibc merges all small freed blocks at the next large allocation, which takes half a second after
   a whole heap was freed. Making such an allocation now and then spreads that work. */
static __thread unsigned raftkv_freed;
static inline void raftkv_merge_freed(void) {
  void *volatile large = malloc(4096);
  free(large);
}
#define RAFTKV_PAUSE_FREEING(g) \
  ((g)->totalbytes > 4 * 1024 * 1024 && ++raftkv_freed % 1024 == 0 \
       ? (raftkv_merge_freed(), raftkv_pause()) \
       : (void)0)

/* For tight loops with a counter. */
#define RAFTKV_PAUSE_AT(i) (((i) & 8191) == 8191 ? raftkv_pause() : (void)0)

/* Runs the count hook at the next instruction, so that large garbage is collected in time. */
#define RAFTKV_HOOK_IF_LONG(L, bytes) ((bytes) > RAFTKV_LONG ? (void)((L)->hookcount = 1) : (void)0)

/* Counts as n instructions. The hook may raise an error. */
#define RAFTKV_COUNT(L, n) \
  (((L)->hookcount -= (int)(n)) > 0 \
       ? (void)0 \
       : ((L)->hookcount = (L)->basehookcount, luaD_callhook(L, LUA_HOOKCOUNT, -1)))

/* A bit of the hook mask that Lua does not use. raftkv_interrupt sets it. */
#define RAFTKV_STOPPED 0x80
#define RAFTKV_IS_STOPPED(L) (RAFTKV_PAUSE(), (L)->hookmask & RAFTKV_STOPPED)

/* Raises an error if the script was stopped. Unlike the hook, it never runs the collector. */
#define RAFTKV_CHECK(L) (RAFTKV_IS_STOPPED(L) ? (void)luaL_error(L, "stopped") : (void)0)
#define RAFTKV_CHECK_OPERAND(L, value) \
  (ttisstring(value) && RAFTKV_IS_STOPPED(L) ? luaG_runerror(L, "stopped") : (void)0)
#define RAFTKV_CHECK_PARSER(ls) \
  (RAFTKV_IS_STOPPED((ls)->L) ? luaX_lexerror(ls, "stopped", 0) : (void)0)

/* The matcher recurses for each item of a pattern. Its state lies in its first caller's frame. */
#define RAFTKV_MATCH_STEP(ms) \
  RAFTKV_COUNT((ms)->L, 1); \
  if ((char *)(ms) - (char *)__builtin_frame_address(0) > 1024 * 1024) \
    luaL_error((ms)->L, "pattern too complex")

/* The hash for the table of all strings. Defined in hash.rs. */
unsigned raftkv_hash(const char *text, size_t bytes);

/* As a key, a short string has Lua's own hash, so that `pairs` visits the usual keys in Redis's
   order. A longer one keeps the hash with which it was interned. */
#define RAFTKV_SHORT_KEY 64

static inline unsigned raftkv_hash_of_key(const char *text, size_t bytes, unsigned interned) {
  if (bytes > RAFTKV_SHORT_KEY) return interned;
  unsigned hash = bytes;
  while (bytes > 0) hash ^= (hash << 5) + (hash >> 2) + (unsigned char)text[--bytes];
  return hash;
}

static inline unsigned raftkv_hash_of_interned(const char *text, size_t bytes, unsigned of_key) {
  return bytes > RAFTKV_SHORT_KEY ? of_key : raftkv_hash(text, bytes);
}

/* The contents of a value, for native.rs. The size of a boolean is its value, and that of a table
   is 0 if it can have no keys but those of its array. */
typedef struct {
  const char *text;
  size_t size;
  double number;
} raftkv_Value;

/* Writes what "%.14g" would for an integer of up to 14 digits. Returns 0 for
   any other number. */
static inline int raftkv_format_integer(char *text, double number) {
  if (!(number > -1e14 && number < 1e14) || number != (long)number) return 0;
  if (number == 0 && __builtin_signbit(number)) return 0;
  unsigned long digits = labs((long)number);
  if (number < 0) *text++ = '-';
  for (unsigned long rest = digits; text++, rest /= 10;) {}
  *text = '\0';
  do *--text = '0' + digits % 10;
  while (digits /= 10);
  return 1;
}

/* The functions below replace those of the C library, which cannot pause. */

static inline void raftkv_memcpy(void *to, const char *from, size_t bytes) {
  size_t done = 0;
  for (; bytes - done > RAFTKV_LONG; done += RAFTKV_LONG) {
    memcpy((char *)to + done, from + done, RAFTKV_LONG);
    raftkv_pause();
  }
  memcpy((char *)to + done, from + done, bytes - done);
}

/* An allocator moves a block in one step, unless it is a mapping of its own (MAPPED_BYTES in
   limits/memory.rs). That step remains where the script's memory limit has no space for both. */
typedef void *raftkv_Allocate(void *heap, void *block, size_t bytes, size_t new_bytes);

__attribute__((noinline, unused)) static void *raftkv_move(raftkv_Allocate *allocate, void *heap,
                                                           void *block, size_t bytes,
                                                           size_t new_bytes) {
  void *moved = allocate(heap, NULL, 0, new_bytes);
  if (moved == NULL) return allocate(heap, block, bytes, new_bytes);
  raftkv_memcpy(moved, block, bytes);
  allocate(heap, block, bytes, 0);
  return moved;
}

static inline void *raftkv_realloc(raftkv_Allocate *allocate, void *heap, void *block, size_t bytes,
                                   size_t new_bytes) {
  int is_long = bytes > 1024 * 1024 && bytes < 32 * 1024 * 1024 && new_bytes > bytes;
  if (is_long) return raftkv_move(allocate, heap, block, bytes, new_bytes);
  return allocate(heap, block, bytes, new_bytes);
}

static inline int raftkv_memcmp(const char *a, const char *b, size_t bytes) {
  for (; bytes > RAFTKV_LONG; a += RAFTKV_LONG, b += RAFTKV_LONG, bytes -= RAFTKV_LONG) {
    int order = memcmp(a, b, RAFTKV_LONG);
    if (order != 0) return order;
    raftkv_pause();
  }
  return memcmp(a, b, bytes);
}

/* The order of strcoll in the C locale, which the server never leaves. */
static inline int raftkv_compare(const char *a, size_t a_bytes, const char *b, size_t b_bytes) {
  int order = raftkv_memcmp(a, b, a_bytes < b_bytes ? a_bytes : b_bytes);
  return order != 0 ? order : (a_bytes > b_bytes) - (a_bytes < b_bytes);
}

static inline const void *raftkv_memchr(const char *text, int byte, size_t bytes) {
  for (; bytes > RAFTKV_LONG; text += RAFTKV_LONG, bytes -= RAFTKV_LONG) {
    const void *found = memchr(text, byte, RAFTKV_LONG);
    if (found) return found;
    raftkv_pause();
  }
  return memchr(text, byte, bytes);
}

/* Texts of up to this many bytes go to the C library. */
#define RAFTKV_SHORT 1024
#define RAFTKV_IS_SHORT(text) (strnlen(text, RAFTKV_SHORT) < RAFTKV_SHORT)

static inline const char *raftkv_strpbrk(const char *text, const char *wanted) {
  if (RAFTKV_IS_SHORT(text)) return strpbrk(text, wanted);
  for (; *text; text++, RAFTKV_SPEND(8))
    if (strchr(wanted, *text)) return text;
  return NULL;
}

static inline const char *raftkv_skip_spaces(const char *text) {
  while (isspace((unsigned char)*text)) text++, RAFTKV_SPEND(2);
  return text;
}

/* Defined in number.rs. Sets `used` to 0 if the text does not start with a number. */
double raftkv_parse_number(const char *text, size_t bytes, size_t *used);

static inline double raftkv_strtod(const char *text, char **end) {
  /* Most numbers are small integers, and a double holds 15 digits exactly. */
  const char *at = text;
  long integer = 0;
  while (at - text < 15 && *at >= '0' && *at <= '9') integer = 10 * integer + (*at++ - '0');
  if (*at == '\0') return *end = (char *)at, integer;
  if (RAFTKV_IS_SHORT(text)) return strtod(text, end);
  const char *start = raftkv_skip_spaces(text);
  size_t bytes = 0, used;
  for (; start[bytes]; raftkv_pause()) bytes += strnlen(start + bytes, RAFTKV_LONG);
  double number = raftkv_parse_number(start, bytes, &used);
  *end = (char *)(used ? start + used : text);
  return number;
}

static inline unsigned long raftkv_strtoul(const char *text, char **end, int base) {
  if (RAFTKV_IS_SHORT(text)) return strtoul(text, end, base);
  const char *at = raftkv_skip_spaces(text);
  int is_negative = *at == '-', overflows = 0;
  unsigned long number = 0;
  at += is_negative || *at == '+';
  if (base == 16 && at[0] == '0' && (at[1] | 32) == 'x' && isxdigit((unsigned char)at[2])) at += 2;
  for (*end = (char *)text; isalnum((unsigned char)*at); *end = (char *)++at, RAFTKV_SPEND(4)) {
    int digit = *at <= '9' ? *at - '0' : (*at | 32) - 'a' + 10;
    if (digit >= base) break;
    overflows |= __builtin_mul_overflow(number, base, &number);
    overflows |= __builtin_add_overflow(number, digit, &number);
  }
  return overflows ? ULONG_MAX : is_negative ? -number : number;
}

/* Conversions with the results that Redis has on x86-64: a number that does not fit, or NaN,
   becomes the least integer. Other processors saturate, and a compiler may assume that it fits. */
#ifdef __x86_64__
#include <emmintrin.h>
#define raftkv_to_int(number) _mm_cvttsd_si32(_mm_set_sd(number))
#define raftkv_to_long(number) ((long)_mm_cvttsd_si64(_mm_set_sd(number)))
#else
static inline int raftkv_to_int(double number) {
  return number > INT_MIN && number < -(double)INT_MIN ? (int)number : INT_MIN;
}

static inline long raftkv_to_long(double number) {
  return number > (double)LONG_MIN && number < -(double)LONG_MIN ? (long)number : LONG_MIN;
}
#endif

static inline unsigned long raftkv_to_unsigned(double number) {
  double half = -(double)LONG_MIN;
  return number >= half ? raftkv_to_long(number - half) ^ LONG_MIN : raftkv_to_long(number);
}
