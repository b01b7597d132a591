//! The first line of a script that declares its flags: `#!lua flags=a,b`.

#[derive(Debug, Default, Clone, Copy)]
pub struct Flags {
    pub has_shebang: bool,
    pub is_read_only: bool,
    pub may_grow: bool,
}

/// Returns the flags and the code, which keeps its line numbers.
pub fn split(source: &[u8]) -> Result<(Flags, &[u8]), String> {
    if !source.starts_with(b"#!") {
        return Ok((Flags::default(), source));
    }
    let (line, body) = source.split_at(
        source.iter().position(|byte| *byte == b'\n').ok_or("ERR Invalid script shebang")?,
    );
    let mut words = str::from_utf8(line).unwrap_or("#!").split_whitespace();
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}"));
    }
    let mut flags = Flags { has_shebang: true, ..Flags::default() };
    for word in words {
        let names = word
            .strip_prefix("flags=")
            .ok_or_else(|| format!("ERR Unknown lua shebang option: {word}"))?;
        for name in names.split(',') {
            match name {
                "no-writes" => flags.is_read_only = true,
                "allow-oom" => flags.may_grow = true,
                "" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(format!("ERR Unexpected flag in script shebang: {name}")),
            }
        }
    }
    Ok((flags, body))
}
