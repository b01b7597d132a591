//! Formats RAFT NODES, RAFT INFO and INFO as tables or JSON objects.
//!
//! RAFT NODES has one line of `name=value` fields per member. The other two have one `name:value`
//! line per field. Any other text yields `None` and is printed unchanged.

use serde_json::{Map, Value as Json, json};

use super::paint::{Colour, Paint};

/// The layout of a structured text reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Form {
    /// One line per member.
    Nodes,
    /// One line per field, optionally in sections.
    Fields,
}

/// The layout of the reply to `args`, if it is structured.
pub fn form(args: &[Vec<u8>]) -> Option<Form> {
    let is = |index: usize, expected: &str| {
        args.get(index).is_some_and(|arg| arg.eq_ignore_ascii_case(expected.as_bytes()))
    };
    if is(0, "RAFT") && is(1, "NODES") {
        return Some(Form::Nodes);
    }
    (is(0, "INFO") || is(0, "RAFT") && is(1, "INFO")).then_some(Form::Fields)
}

/// Formats `text` as an aligned table.
pub fn table(form: Form, text: &str, paint: Paint) -> Option<String> {
    match form {
        Form::Nodes => nodes_table(text, paint),
        Form::Fields => fields_table(text, paint),
    }
}

/// Converts `text` to JSON: an array of objects for members, or one object for fields.
pub fn object(form: Form, text: &str) -> Option<Json> {
    match form {
        Form::Nodes => {
            let member = |fields: Vec<(&str, &str)>| -> Json {
                fields.into_iter().map(|(name, value)| (name.to_owned(), json!(value))).collect()
            };
            Some(nodes(text)?.into_iter().map(member).collect())
        }
        Form::Fields => {
            let mut object = Map::new();
            for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
                let (name, value) = line.split_once(':')?;
                object.insert(name.to_owned(), json!(value));
            }
            Some(Json::Object(object))
        }
    }
}

fn nodes(text: &str) -> Option<Vec<Vec<(&str, &str)>>> {
    let lines = text.lines().filter(|line| !line.is_empty());
    let fields =
        lines.map(|line| line.split_whitespace().map(|field| field.split_once('=')).collect());
    let nodes: Option<Vec<Vec<(&str, &str)>>> = fields.collect();
    nodes.filter(|nodes| !nodes.is_empty())
}

/// One column per field, sized to fit. Columns that are `-` for every member are omitted.
fn nodes_table(text: &str, paint: Paint) -> Option<String> {
    let nodes = nodes(text)?;
    let names: Vec<&str> = nodes[0].iter().map(|(name, _)| *name).collect();
    let is_uniform = nodes.iter().all(|node| node.iter().map(|(name, _)| *name).eq(names.clone()));
    if !is_uniform {
        return None;
    }
    let has_value = |column: &usize| nodes.iter().any(|node| node[*column].1 != "-");
    let columns: Vec<usize> = (0..names.len()).filter(has_value).collect();
    let width = |column: usize| {
        let values = nodes.iter().map(|node| node[column].1.len());
        values.chain([names[column].len()]).max().unwrap_or(0)
    };
    let mut out = String::new();
    let mut push_line = |cells: Vec<(Option<Colour>, &str)>| {
        let last = cells.len().saturating_sub(1);
        for (index, (colour, text)) in cells.into_iter().enumerate() {
            let painted = colour.map_or(text.to_owned(), |colour| paint.paint(colour, text));
            out.push_str(&painted);
            if index < last {
                let gap = width(columns[index]) - text.len() + 2;
                out.extend(std::iter::repeat_n(' ', gap));
            }
        }
        out.push('\n');
    };
    push_line(columns.iter().map(|column| (Some(Colour::Bold), names[*column])).collect());
    for node in &nodes {
        let cell = |column: &usize| {
            let (name, value) = node[*column];
            let colour = match (name, value) {
                ("role", "leader") => Some(Colour::Green),
                ("role", "learner") | ("vote", "joining" | "leaving") => Some(Colour::Yellow),
                ("role", "recovering") | ("link", "down") | ("met", "no") => Some(Colour::Red),
                _ => None,
            };
            (colour, value)
        };
        push_line(columns.iter().map(cell).collect());
    }
    Some(out)
}

fn fields_table(text: &str, paint: Paint) -> Option<String> {
    let names = text.lines().filter_map(|line| line.split_once(':')).map(|(name, _)| name.len());
    let width = names.max()?;
    let mut out = String::new();
    for line in text.lines() {
        match line.split_once(':') {
            _ if line.starts_with('#') => out.push_str(&paint.paint(Colour::Bold, line)),
            Some((name, value)) => {
                out.push_str(&paint.paint(Colour::Cyan, name));
                out.extend(std::iter::repeat_n(' ', width - name.len() + 2));
                out.push_str(value);
            }
            None => out.push_str(line),
        }
        out.push('\n');
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: &str = "id=1 role=leader client=a:7101 http=- match=9\r\n\
                         id=20 role=follower client=bb:7101 http=- match=-\r\n";

    #[test]
    fn members_table_has_one_column_per_field() {
        let expected = "id  role      client   match\n\
                        1   leader    a:7101   9\n\
                        20  follower  bb:7101  -\n";
        assert_eq!(table(Form::Nodes, NODES, Paint::OFF).as_deref(), Some(expected));
        let painted =
            table(Form::Nodes, NODES, Paint::new(super::super::paint::When::Always, false));
        assert!(painted.unwrap().contains("1   \x1b[32mleader\x1b[0m    a:7101"));
        for odd in ["", "no fields", "id=1 role=leader\r\nid=2\r\n"] {
            assert_eq!(table(Form::Nodes, odd, Paint::OFF), None, "{odd}");
        }
    }

    #[test]
    fn table_of_fields_keeps_sections() {
        let text = "# Raft\r\nraft_role:leader\r\nraft_term:3\r\n\r\n# Server\r\n";
        let expected = "# Raft\nraft_role  leader\nraft_term  3\n\n# Server\n";
        assert_eq!(table(Form::Fields, text, Paint::OFF).as_deref(), Some(expected));
    }

    #[test]
    fn object_contains_the_text_fields() {
        let object = object(Form::Nodes, NODES).unwrap();
        assert_eq!(object[1]["client"], "bb:7101");
        let fields = super::object(Form::Fields, "# Raft\r\nraft_term:3\r\n\r\n").unwrap();
        assert_eq!(fields, json!({"raft_term": "3"}));
    }

    #[test]
    fn form_depends_on_the_command() {
        let form_of = |line: &str| {
            let words = line.split(' ').map(|word| word.as_bytes().to_vec());
            form(&words.collect::<Vec<_>>())
        };
        assert_eq!(form_of("raft nodes"), Some(Form::Nodes));
        assert_eq!(form_of("info raft"), Some(Form::Fields));
        assert_eq!(form_of("raft health"), None);
        assert_eq!(form_of("get info"), None);
    }
}
