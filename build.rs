//! Builds Lua 5.1 from the `lua-src` crate, with the changes that a script on the event loop needs.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    #[cfg(feature = "lua")]
    lua::build();
}

#[cfg(feature = "lua")]
mod lua {
    use std::path::{Path, PathBuf};
    use std::{env, fs};

    /// Defines the `RAFTKV_*` macros below.
    const HEADER: &str = "src/fiber/lua.h";

    /// A file, a text in it, and what replaces each occurrence, in which `$0` is that text.
    const PATCHES: &[(&str, &str, &str)] = &[
        // Lua hashes at most 32 bytes of a string, so similar job payloads all collide.
        ("lstring.c", "size_t step = (l>>5)+1;", "size_t step = 1; RAFTKV_HOOK_IF_LONG(L, l);"),
        ("lstring.c", "for (l1=l; l1>=step; l1-=step)", "$0 RAFTKV_PAUSE_AT(l1),"),
        // A small heap would be collected after every few scripts.
        ("lgc.c", "(g->estimate/100) * g->gcpause", "$0 + 256 * 1024"),
        // Signed overflows, which are undefined, for the least and the greatest `int` as a key.
        ("ltable.c", "cast(unsigned int, key-1)", "cast(unsigned int, key) - 1"),
        ("lbaselib.c", "i++;  /* next value */", "i = (int)(i + 1u);"),
        // Loops of the runtime that take long on a large heap. They cannot be abandoned.
        ("lstring.c", "GCObject *p = tb->hash[i];", "$0 RAFTKV_PAUSE();"),
        ("lstring.c", "for (i=0; i<newsize; i++)", "$0 RAFTKV_PAUSE_AT(i),"),
        ("lstring.c", "TString *ts = rawgco2ts(o);", "$0 RAFTKV_PAUSE();"),
        ("lstring.c", "memcpy(", "raftkv_$0"),
        ("lstring.c", "memcmp(", "raftkv_$0"),
        ("lvm.c", "memcpy(", "raftkv_$0"),
        ("lvm.c", "size_t lr = rs->tsv.len;", "$0 return raftkv_compare(l, ll, r, lr);"),
        ("lvm.c", "for (j = 0; j < b; j++) {", "$0 RAFTKV_PAUSE_AT(j);"),
        ("lvm.c", "for (; n > 0; n--) {", "$0 RAFTKV_PAUSE_AT(n);"),
        ("lvm.c", "for (aux = 0; pfunc+aux < L->top; aux++)", "$0 if (RAFTKV_PAUSE_AT(aux), 1)"),
        ("ldo.c", "i != 0 && firstResult < L->top; i--)", "$0 if (RAFTKV_PAUSE_AT(-i), 1)"),
        ("ldebug.c", "for (pc = 0; pc < lastpc; pc++) {", "$0 RAFTKV_PAUSE_AT(pc);"),
        ("lobject.c", "lua_str2number(", "raftkv_strtod("),
        ("lobject.c", "strtoul(", "raftkv_$0"),
        ("lobject.c", "(isspace(cast(unsigned char, *endptr)))", "$0 RAFTKV_SPEND(2),"),
        ("lbaselib.c", "strtoul(", "raftkv_$0"),
        ("lbaselib.c", "(isspace((unsigned char)(*s2)))", "$0 RAFTKV_SPEND(2),"),
        ("lgc.c", "i = h->sizearray;\n    while (i--)", "$0 if (RAFTKV_PAUSE_AT(i), 1)"),
        ("lgc.c", "lua_assert(ttype(gkey(n)) != LUA_TDEADKEY", "RAFTKV_PAUSE_AT(i); $0"),
        ("lgc.c", "TValue *o = &h->array[i];", "$0 RAFTKV_PAUSE_AT(i);"),
        ("lgc.c", "if (!ttisnil(gval(n)) &&", "RAFTKV_PAUSE_AT(i); $0"),
        ("lgc.c", "/*lua_checkmemory(L);*/", "RAFTKV_PAUSE();"),
        ("lgc.c", "lua_assert(iswhite(o) && !isdead(g, o));", "$0 RAFTKV_PAUSE();"),
        ("lgc.c", "while ((curr = *p) != NULL && count-- > 0) {", "$0 RAFTKV_PAUSE_FREEING(g);"),
        ("ltable.c", "for (; i <= lim; i++) {", "$0 RAFTKV_PAUSE_AT(i);"),
        ("ltable.c", "Node *n = &t->node[i];", "$0 RAFTKV_PAUSE_AT(i);"),
        ("ltable.c", "for (i=nasize; i<oldasize; i++) {", "$0 RAFTKV_PAUSE_AT(i);"),
        ("ltable.c", "Node *old = nold+i;", "$0 RAFTKV_PAUSE_AT(i);"),
        ("ltable.c", "while (!ttisnil(luaH_getnum(t, i)))", "$0 RAFTKV_PAUSE_AT(i),"),
        ("ltable.c", "Node *mp = mainposition(t, key);", "$0 RAFTKV_PAUSE();"),
        ("ltable.c", "int k = arrayindex(key);", "$0 RAFTKV_PAUSE();"),
        ("ltable.c", "Node *n = gnode(t, i);\n      gnext(n) = NULL;", "$0 RAFTKV_PAUSE_AT(i);"),
        ("ltable.c", "for (i=t->sizearray; i<size; i++)", "$0 RAFTKV_PAUSE_AT(i),"),
        ("ltable.c", "for (i++; i < t->sizearray; i++) {", "$0 RAFTKV_PAUSE_AT(i + 1);"),
        (
            "ltable.c",
            "for (i -= t->sizearray; i < sizenode(t); i++) {",
            "$0 RAFTKV_PAUSE_AT(i + 1);",
        ),
        // The chains of colliding keys.
        ("ltable.c", "n = gnext(n);", "RAFTKV_PAUSE(), $0"),
        ("ltable.c", "othern = gnext(othern);", "RAFTKV_PAUSE(), $0"),
        // The collector reads the mode of each weak table, and many can share one huge string.
        (
            "lgc.c",
            "strchr(svalue(mode), 'k')",
            "memchr(svalue(mode), 'k', strnlen(svalue(mode), 64))",
        ),
        (
            "lgc.c",
            "strchr(svalue(mode), 'v')",
            "memchr(svalue(mode), 'v', strnlen(svalue(mode), 64))",
        ),
        // Ends a script that was stopped in a pause at its next instruction or check.
        (
            "ldebug.c",
            "LUA_API lua_Hook lua_gethook (",
            "void raftkv_interrupt (lua_State *L, int is_stopped) {\n\
               L->hookmask = (L->hookmask & ~RAFTKV_STOPPED) | (is_stopped ? RAFTKV_STOPPED : 0);\n\
               L->hookcount = is_stopped ? 1 : L->basehookcount;\n\
             }\n$0",
        ),
        // Any allocation can run a finalizer, which fails at the limit of nested calls. That error
        // must not reach the Rust function that has allocated. Only mlua's values have finalizers.
        (
            "lgc.c",
            "static void GCTM (",
            "static void finalize (lua_State *L, void *unused) {\n\
               L->nCcalls = 0;\n\
               luaD_call(L, L->top-2, 0);\n\
             }\n$0",
        ),
        (
            "lgc.c",
            "luaD_call(L, L->top - 2, 0);",
            "{ unsigned short depth = L->nCcalls;\n\
               if (luaD_pcall(L, finalize, NULL, savestack(L, L->top - 2), 0)) L->top--;\n\
               L->nCcalls = depth; }",
        ),
        // Grows the stack for src/fiber/native.rs, whose callers bound their own depth.
        (
            "lapi.c",
            "LUA_API void lua_xmove (",
            "void raftkv_reserve (lua_State *L, int size) {\n\
               luaD_checkstack(L, size);\n\
               if (L->ci->top < L->top + size) L->ci->top = L->top + size;\n\
             }\n$0",
        ),
        // A script may fill its stack, but the hook needs some more. The only other thread is the
        // one on which mlua keeps the values that Rust holds, such as each level of a JSON value.
        (
            "lapi.c",
            "if (size > LUAI_MAXCSTACK || (L->top - L->base + size) > LUAI_MAXCSTACK)",
            "if (L == G(L)->mainthread && L->allowhook && L->top - L->base + size > LUAI_MAXCSTACK)",
        ),
        // The compiler, which takes quadratic time for a long list of jumps.
        ("llex.c", "ls->lastline = ls->linenumber;", "$0 RAFTKV_CHECK_PARSER(ls);"),
        ("lcode.c", "int offset = GETARG_sBx(fs->f->code[pc]);", "$0 RAFTKV_CHECK_PARSER(fs->ls);"),
        // What library functions do for each argument, and for each 8 KiB of a result.
        ("lauxlib.c", "#include \"lauxlib.h\"", "$0\n#include \"lstate.h\""),
        ("lauxlib.c", "lua_Number d = lua_tonumber(L, narg);", "$0 RAFTKV_CHECK(L);"),
        ("lauxlib.c", "lua_Integer d = lua_tointeger(L, narg);", "$0 RAFTKV_CHECK(L);"),
        ("lauxlib.c", "const char *s = lua_tolstring(L, narg, len);", "$0 RAFTKV_CHECK(L);"),
        ("lauxlib.c", "size_t l = bufflen(B);", "$0 RAFTKV_SPEND(l); RAFTKV_CHECK(B->L);"),
        // Loops of the libraries that can run for ever. They count as Lua instructions.
        (
            "ltablib.c",
            "#include \"lualib.h\"",
            "$0\n#include \"ldo.h\"\n\
             #define lua_rawgeti(L, t, n) (RAFTKV_COUNT(L, 1), lua_rawgeti(L, t, n))\n\
             #define lua_next(L, t) (RAFTKV_COUNT(L, 1), lua_next(L, t))",
        ),
        ("lstrlib.c", "#include \"lualib.h\"", "$0\n#include \"ldo.h\""),
        ("lstrlib.c", "init: /* using goto's", "init: RAFTKV_MATCH_STEP(ms); /* using goto's"),
        ("lstrlib.c", "while (++s < ms->src_end) {", "$0 RAFTKV_COUNT(ms->L, 1);"),
        ("lstrlib.c", "singlematch(uchar(*(s+i)), p, ep))", "$0 RAFTKV_COUNT(ms->L, ep - p),"),
        ("lstrlib.c", "const char *ep = classend(ms, p);", "$0 RAFTKV_COUNT(ms->L, ep - p);"),
        ("lstrlib.c", "len = ms->capture[l].len;", "$0 RAFTKV_COUNT(ms->L, len / 64);"),
        ("lstrlib.c", "*lmemfind (", "*lmemfind (lua_State *L, "),
        ("lstrlib.c", "= lmemfind(", "= lmemfind(L, "),
        ("lstrlib.c", "init++;   /*", "init++; RAFTKV_COUNT(L, 1 + l2 / 64); /*"),
        ("lstrlib.c", "i++;  /* skip ESC */", "$0 RAFTKV_CHECK(ms->L);"),
        ("lstrlib.c", "do {  /* look for a `]' */", "$0 RAFTKV_SPEND(2);"),
        ("lstrlib.c", "while (++p < ec) {", "$0 RAFTKV_SPEND(4);"),
        ("lstrlib.c", "memcmp(", "raftkv_$0"),
        ("lstrlib.c", "memchr(", "raftkv_$0"),
        ("lstrlib.c", "strpbrk(", "raftkv_$0"),
    ];

    pub fn build() {
        println!("cargo:rerun-if-changed={HEADER}");
        let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
        let mut compiler = cc::Build::new();
        compiler.warnings(false).cargo_metadata(false).opt_level(2).define("LUA_USE_POSIX", None);
        compiler.flag("-include").flag(fs::canonicalize(HEADER).expect("the header exists"));
        // The compiler reads CFLAGS, which `source_directory` changes.
        let flags = env::var_os("CFLAGS").unwrap_or_default();
        let source = source_directory(&out.join("unpatched"));
        // SAFETY: the build script has no other thread.
        unsafe { env::set_var("CFLAGS", flags) };

        for path in files(&source) {
            let name = path.file_name().and_then(|name| name.to_str()).expect("Lua's file names");
            let mut text = fs::read_to_string(&path).expect("Lua's source is readable");
            for (_, old, new) in PATCHES.iter().filter(|(file, ..)| *file == name) {
                assert!(text.contains(old), "cannot patch {name} at {old:?}");
                text = text.replace(old, &new.replace("$0", old));
            }
            fs::write(out.join(name), text).expect("OUT_DIR is writable");
            if name.ends_with(".c") {
                compiler.file(out.join(name));
            }
        }
        compiler.compile("lua");
        println!("cargo:rustc-link-search=native={}", out.display());
        // mlua comes after this crate on the linker's command line.
        println!("cargo:rustc-link-lib=static:+whole-archive=lua");
    }

    /// `lua-src` offers a build but not its source. The dependency files of a build name it.
    fn source_directory(out: &Path) -> PathBuf {
        // SAFETY: the build script has no other thread.
        unsafe { env::set_var("CFLAGS", "-MD") };
        let built = lua_src::Build::new().out_dir(out).opt_level("0").build(lua_src::Lua51);
        let rule = files(built.lib_dir())
            .into_iter()
            .find(|path| path.to_string_lossy().ends_with("lapi.d"))
            .and_then(|path| fs::read_to_string(path).ok())
            .expect("the C compiler supports -MD");
        let directory = rule.split_once("lapi.o:").and_then(|(_, rest)| rest.split_once("lapi.c"));
        let (directory, _) = directory.expect("the rule names its source");
        directory.trim_start_matches([' ', '\\', '\n']).replace("\\ ", " ").into()
    }

    fn files(directory: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(directory).expect("the directory exists");
        let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
        paths.sort();
        paths
    }
}
