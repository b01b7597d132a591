//! Parses `grammar.txt`, whose header describes the syntax.

use std::collections::BTreeMap;
use std::sync::LazyLock;

pub const BASE_TEXT: &str = include_str!("grammar.txt");
pub const LARGE_TEXT: &str = include_str!("large.txt");

pub static BASE: LazyLock<Rules> = LazyLock::new(|| rules(&[BASE_TEXT]));
pub static LARGE: LazyLock<Rules> = LazyLock::new(|| rules(&[BASE_TEXT, LARGE_TEXT]));

pub type Rules = BTreeMap<&'static str, Rule>;

#[derive(Default)]
pub struct Rule {
    /// The number of different values that the rule has in one run, if that is limited.
    pub pool: Option<usize>,
    pub lines: Vec<Template>,
    /// Indexes into `lines`, each as often as the weight of its line.
    pub weighted: Vec<usize>,
}

/// Alternative sequences.
pub type Template = Vec<Vec<Item>>;

pub enum Item {
    /// Alternative concatenations.
    Argument(Vec<Vec<Part>>),
    Group(Group, Template),
    Send,
    Pipeline,
}

pub enum Part {
    Literal(Vec<u8>),
    Reference(String),
}

#[derive(Clone, Copy)]
pub enum Group {
    Once,
    Optional,
    Few,
    Counted,
    AsCounted,
    Repeated,
    Measured,
    Mutated,
}

/// A later text can replace or extend the rules of an earlier one.
pub fn rules(texts: &[&'static str]) -> Rules {
    let mut rules = Rules::new();
    for section in texts.iter().flat_map(|text| text.split("\n== ").skip(1)) {
        let (title, body) = section.split_once('\n').expect("a rule has lines");
        let (name, suffix) = title.split_once(' ').unwrap_or((title, ""));
        if suffix != "+" {
            rules.insert(name, Rule { pool: suffix.parse().ok(), ..Rule::default() });
        }
        add_lines(rules.get_mut(name).expect("an extended rule exists"), body);
    }
    rules
}

fn add_lines(rule: &mut Rule, body: &str) {
    for line in body.replace("\n  ", " ").lines().filter(|line| has_content(line)) {
        let weighted = line.split_once(": ").and_then(|(it, rest)| Some((it.parse().ok()?, rest)));
        let (weight, line) = weighted.unwrap_or((1, line));
        rule.weighted.extend(std::iter::repeat_n(rule.lines.len(), weight));
        rule.lines.push(parse(line));
    }
}

fn has_content(line: &str) -> bool {
    !line.is_empty() && !line.starts_with("# ")
}

pub fn parse(text: &str) -> Template {
    let lines = text.lines().filter(|line| has_content(line));
    let spans = lines.flat_map(|line| line.split('`').enumerate());
    let tokens = spans.flat_map(|(place, span)| span.split(move |it| it == ' ' && place % 2 == 0));
    template(&mut tokens.filter(|token| !token.is_empty()), None)
}

fn template(tokens: &mut dyn Iterator<Item = &str>, end: Option<&str>) -> Template {
    let (mut alternatives, mut items) = (Vec::new(), Vec::new());
    loop {
        let token = tokens.next();
        if token == end || token == Some("|") {
            alternatives.push(std::mem::take(&mut items));
            if token == end {
                return alternatives;
            }
            continue;
        }
        let mut group = |group, end| Item::Group(group, template(tokens, Some(end)));
        items.push(match token.expect("every bracket is closed") {
            "(" => group(Group::Once, ")"),
            "[" => group(Group::Optional, "]"),
            "{" => group(Group::Few, "}"),
            "#{" => group(Group::Counted, "}"),
            "={" => group(Group::AsCounted, "}"),
            "*{" => group(Group::Repeated, "}"),
            "#(" => group(Group::Measured, ")"),
            "?(" => group(Group::Mutated, ")"),
            ")" | "]" | "}" => panic!("a bracket is closed that is not open"),
            ";" => Item::Send,
            "," => Item::Pipeline,
            text => Item::Argument(text.split('|').map(parts).collect()),
        });
    }
}

fn parts(mut text: &str) -> Vec<Part> {
    let mut parts = Vec::new();
    while let Some((before, rest)) = text.split_once('<') {
        let (name, after) = rest.split_once('>').expect("a reference ends with >");
        parts.extend(literal(before));
        parts.push(Part::Reference(name.to_owned()));
        text = after;
    }
    parts.extend(literal(text));
    parts
}

fn literal(text: &str) -> Option<Part> {
    (!matches!(text, "" | "\"\"")).then(|| Part::Literal(unescape(text)))
}

pub fn unescape(text: &str) -> Vec<u8> {
    let mut chunks = text.split("\\x");
    let mut bytes = Vec::from(chunks.next().unwrap_or_default());
    for chunk in chunks {
        bytes.push(u8::from_str_radix(&chunk[..2], 16).expect("an escape has two digits"));
        bytes.extend(chunk[2..].bytes());
    }
    bytes
}

/// The template that gives exactly this command.
pub fn quote(command: &[Vec<u8>]) -> String {
    let run = |run: &[u8]| {
        let byte = match run[0].is_ascii_alphanumeric() || b"-+.:_*$@~/".contains(&run[0]) {
            true => char::from(run[0]).to_string(),
            false => format!("\\x{:02x}", run[0]),
        };
        if run.len() > 12 { format!("<{byte}*{}>", run.len()) } else { byte.repeat(run.len()) }
    };
    let argument = |argument: &Vec<u8>| match argument.is_empty() {
        true => "\"\"".to_owned(),
        false => argument.chunk_by(u8::eq).map(run).collect(),
    };
    command.iter().map(argument).collect::<Vec<_>>().join(" ")
}
