//! Builds Lua 5.1 from the `lua-src` crate, with the changes that a script on the event loop needs.
#![allow(unsafe_code)]

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    #[cfg(feature = "lua")]
    lua::build();
}

#[cfg(feature = "lua")]
mod lua {
    use std::error::Error;
    use std::path::{Path, PathBuf};
    use std::{env, fs};

    use diffy::Line;
    use diffy::patch_set::{FileOperation, ParseOptions, PatchSet};

    /// Defines the `RAFTKV_*` macros that the patches use.
    const HEADER: &str = "fiber/lua.h";
    /// Unified diffs, which are applied in the order of their names. Each begins with its reason.
    const PATCHES: &str = "fiber/patches";

    pub fn build() {
        println!("cargo:rerun-if-changed={HEADER}");
        println!("cargo:rerun-if-changed={PATCHES}");
        let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
        let mut compiler = cc::Build::new();
        compiler.warnings(false).force_frame_pointer(false);
        compiler.cargo_metadata(false).define("LUA_USE_POSIX", None);
        // Lua is optimised in every build but an unoptimised one, such as that of a lint.
        compiler.opt_level(if env::var("OPT_LEVEL").as_deref() == Ok("0") { 0 } else { 2 });
        compiler.flag("-include").flag(fs::canonicalize(HEADER).expect("the header exists"));
        // Scripts must compute on arm64 as on x86-64. A fused operation would round `%` differently.
        compiler.flag("-ffp-contract=off").flag("-fsigned-char");
        // Lua is linked into an executable, so the counters of its pauses need no lookup.
        compiler.flag("-ftls-model=initial-exec").flag_if_supported("-fno-semantic-interposition");
        // The compiler reads CFLAGS, which `source_directory` changes.
        let flags = env::var_os("CFLAGS").unwrap_or_default();
        let source = source_directory(&out.join("unpatched"));
        // SAFETY: the build script has no other thread.
        unsafe { env::set_var("CFLAGS", flags) };

        // As one unit, Lua's files can inline each other's functions. The macro makes those static.
        // stdio.h must come before Lua's macro `getline`.
        let mut all = "#define luaall_c\n#include <stdio.h>\n".to_owned();
        for path in files(&source) {
            let name = path.file_name().expect("a file has a name");
            fs::write(out.join(name), read(&path)).expect("OUT_DIR is writable");
            if path.extension().is_some_and(|extension| extension == "c") {
                all += &format!("#include \"{}\"\n", name.display());
            }
        }
        fs::write(out.join("all.c"), all).expect("OUT_DIR is writable");
        compiler.file(out.join("all.c"));
        for patch in files(Path::new(PATCHES)) {
            if patch.extension().is_some_and(|extension| extension == "patch")
                && let Err(cause) = apply(&read(&patch), &out)
            {
                panic!("cannot apply {}: {cause}", patch.display());
            }
        }
        compiler.compile("lua");
        println!("cargo:rustc-link-search=native={}", out.display());
        // mlua comes after this crate on the linker's command line.
        println!("cargo:rustc-link-lib=static:+whole-archive=lua");
    }

    /// Applies a patch to the files in `directory`. Each hunk must match at the line that it names.
    fn apply(patch: &str, directory: &Path) -> Result<(), Box<dyn Error>> {
        for file in PatchSet::parse(patch, ParseOptions::unidiff()) {
            let file = file?;
            let (FileOperation::Modify { original: name, .. }, Some(changes)) =
                (file.operation().strip_prefix(1), file.patch().as_text())
            else {
                return Err("a patch may only modify text files".into());
            };
            let path = directory.join(&*name);
            let text = read(&path);
            // `diffy` would also accept a hunk that matches elsewhere.
            for hunk in changes.hunks() {
                let expected = hunk.lines().iter().filter_map(|line| match line {
                    Line::Context(text) | Line::Delete(text) => Some(*text),
                    Line::Insert(_) => None,
                });
                let (line, count) = (hunk.old_range().start(), hunk.old_range().len());
                if !text.split_inclusive('\n').skip(line - 1).take(count).eq(expected) {
                    return Err(format!("{name} differs from the hunk for line {line}").into());
                }
            }
            fs::write(path, diffy::apply(&text, changes)?)?;
        }
        Ok(())
    }

    /// Reads a text file. Git may have checked it out with CRLF line endings.
    fn read(path: &Path) -> String {
        let text = fs::read_to_string(path);
        text.unwrap_or_else(|error| panic!("{}: {error}", path.display())).replace("\r\n", "\n")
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
