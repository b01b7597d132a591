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

    /// A file, a text that occurs once in it, and its replacement, in which `$0` is that text.
    const PATCHES: &[(&str, &str, &str)] = &[
        // Lua hashes at most 32 bytes of a string, so similar job payloads all collide.
        ("lstring.c", "size_t step = (l>>5)+1;", "size_t step = 1; RAFTKV_HOOK_IF_LONG(L, l);"),
        ("lstring.c", "for (l1=l; l1>=step; l1-=step)", "$0 RAFTKV_PAUSE_AT(l1),"),
        // A small heap would be collected after every few scripts.
        ("lgc.c", "(g->estimate/100) * g->gcpause", "$0 + 256 * 1024"),
        // Loops of the runtime that take long on a large heap. They cannot be abandoned.
        ("lstring.c", "GCObject *p = tb->hash[i];", "$0 RAFTKV_PAUSE();"),
        ("lstring.c", "memcpy(", "raftkv_copy("),
        ("lvm.c", "memcpy(", "raftkv_copy("),
        ("lvm.c", "size_t lr = rs->tsv.len;", "$0 RAFTKV_PAUSE_IF_LONG(lr);"),
        (
            "lvm.c",
            "if (ttisnumber(obj)) return obj;",
            "$0 if (ttisstring(obj)) RAFTKV_PAUSE_IF_LONG(tsvalue(obj)->len);",
        ),
        ("lgc.c", "lua_assert(iswhite(o) && !isdead(g, o));", "$0 RAFTKV_PAUSE();"),
        ("lgc.c", "while ((curr = *p) != NULL && count-- > 0) {", "$0 RAFTKV_PAUSE_FREEING(g);"),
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
        // Loops of the libraries that can run for ever. They count as Lua instructions.
        (
            "ltablib.c",
            "#include \"lualib.h\"",
            "$0\n#include \"ldo.h\"\n\
             #define lua_rawgeti(L, t, n) (RAFTKV_COUNT(L, 1), lua_rawgeti(L, t, n))",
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
                assert_eq!(text.matches(old).count(), 1, "cannot patch {name} at {old:?}");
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
