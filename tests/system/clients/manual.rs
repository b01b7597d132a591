//! Compiles the Rust programs of the manual, the client's example and its doctests from their own
//! text, and runs them against a cluster. `cargo test --doc` has no cluster, and only compiles them.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::Cluster;

/// A program that does not name this address, such as one that needs TLS, is not run.
const DEMO: &str = "127.0.0.1:7101";

fn files(folder: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

fn blocks(text: &str, language: &str) -> Vec<String> {
    let fence = format!("```{language}\n");
    text.split(&fence).skip(1).map(|rest| rest.split("```").next().unwrap().to_owned()).collect()
}

fn doctests(source: &str) -> Vec<String> {
    let lines = source.lines().filter_map(|line| line.trim().strip_prefix("///"));
    let lines: Vec<_> = lines.map(|line| line.trim().trim_start_matches("# ")).collect();
    let wrap = |body| format!("fn main() -> Result<(), Box<dyn std::error::Error>> {{\n{body}}}");
    blocks(&lines.join("\n"), "no_run").into_iter().map(wrap).collect()
}

fn succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn rust_programs_of_the_documentation_run() {
    let texts = |folder| files(folder).flat_map(fs::read_to_string);
    let mut programs: Vec<_> = texts("docs").flat_map(|page| blocks(&page, "rust")).collect();
    programs.extend(texts("src/client").flat_map(|source| doctests(&source)));
    programs.push(include_str!("../../../examples/client.rs").to_owned());
    programs.retain(|program| program.contains(DEMO));
    assert!(programs.len() >= 10, "only {} programs were found", programs.len());

    let cluster = Cluster::start();
    cluster.wait_for_leader();
    let (mut source, mut calls) = (String::new(), String::new());
    for (number, program) in programs.iter().enumerate() {
        let program = program.replace("fn main(", "pub fn main(");
        let _ = writeln!(source, "mod program_{number} {{\n{program}\n}}");
        let _ = writeln!(calls, "program_{number}::main().expect({program:?});");
    }
    let _ = write!(source, "fn main() {{\n{calls}}}");
    for (port, node) in (7101..).zip(&cluster.nodes) {
        source = source.replace(&format!("\"127.0.0.1:{port}\""), &format!("{:?}", node.client));
    }

    // Cargo writes each artifact to build/PACKAGE/HASH/out.
    let build = Path::new(env!("CARGO_BIN_EXE_raftkvd")).with_file_name("build");
    let outputs = |package| files(package).map(|unit| unit.join("out")).filter(|out| out.is_dir());
    let is_raftkv = |name: &str| name.starts_with("libraftkv-") && name.ends_with(".rlib");
    let library = outputs(build.join("raftkv"))
        .flat_map(files)
        .filter(|path| is_raftkv(&path.file_name().unwrap().to_string_lossy()))
        .max_by_key(|path| path.metadata().unwrap().modified().unwrap())
        .unwrap();
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    fs::write(folder.path().join("manual.rs"), source).unwrap();
    let dependencies = files(&build).flat_map(outputs);
    succeeds(
        Command::new("rustc")
            .current_dir(&folder)
            .args(["--edition=2024", "-Dwarnings", "manual.rs"])
            .arg(format!("--extern=raftkv={}", library.display()))
            .args(dependencies.map(|out| format!("-Ldependency={}", out.display()))),
    );
    succeeds(&mut Command::new(folder.path().join("manual")));
}
