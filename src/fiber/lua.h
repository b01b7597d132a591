/* Pause points for Lua's C code. build.rs includes this in every file and inserts the macros. */

#include <stdlib.h>
#include <string.h>

/* Suspends the running fiber. Nothing else uses the Lua state until it resumes. */
void raftkv_pause(void);

#define RAFTKV_LONG 65536

/* For loop bodies that take up to about a microsecond. */
static __thread unsigned raftkv_steps;
#define RAFTKV_PAUSE() (++raftkv_steps % 1024 == 0 ? raftkv_pause() : (void)0)

/* glibc merges all small freed blocks at the next large allocation, which takes half a second after
   a whole heap was freed. Making such an allocation now and then spreads that work. */
static inline void raftkv_merge_freed(void) {
  void *volatile large = malloc(4096);
  free(large);
}
#define RAFTKV_PAUSE_FREEING(g) \
  ((g)->totalbytes > 4 * 1024 * 1024 && ++raftkv_steps % 1024 == 0 \
       ? (raftkv_merge_freed(), raftkv_pause()) \
       : (void)0)

/* For tight loops with a counter. */
#define RAFTKV_PAUSE_AT(i) ((i) % RAFTKV_LONG == RAFTKV_LONG - 1 ? raftkv_pause() : (void)0)

#define RAFTKV_PAUSE_IF_LONG(bytes) ((bytes) > RAFTKV_LONG ? raftkv_pause() : (void)0)

/* Runs the count hook at the next instruction, so that large garbage is collected in time. */
#define RAFTKV_HOOK_IF_LONG(L, bytes) ((bytes) > RAFTKV_LONG ? (void)((L)->hookcount = 1) : (void)0)

/* Counts as n instructions. The hook may raise an error. */
#define RAFTKV_COUNT(L, n) \
  (((L)->hookcount -= (int)(n)) > 0 \
       ? (void)0 \
       : ((L)->hookcount = (L)->basehookcount, luaD_callhook(L, LUA_HOOKCOUNT, -1)))

/* The matcher recurses for each item of a pattern. Its state lies in its first caller's frame. */
#define RAFTKV_MATCH_STEP(ms) \
  RAFTKV_COUNT((ms)->L, 1); \
  if ((char *)(ms) - (char *)__builtin_frame_address(0) > 1024 * 1024) \
    luaL_error((ms)->L, "pattern too complex")

static inline void raftkv_copy(void *to, const char *from, size_t bytes) {
  size_t done = 0;
  for (; bytes - done > RAFTKV_LONG; done += RAFTKV_LONG) {
    memcpy((char *)to + done, from + done, RAFTKV_LONG);
    raftkv_pause();
  }
  memcpy((char *)to + done, from + done, bytes - done);
}
