//! Formats a diagnosis for a person: the verdict, a table of members, and the findings.

use raftkv_node::diagnosis::{Diagnosis, Member, State, Verdict, duration, size};

use crate::paint::{Colour, Paint};

const HEADINGS: [&str; 13] = [
    "node",
    "address",
    "role",
    "state",
    "version",
    "lag",
    "memory free",
    "disk free",
    "clock",
    "certificate",
    "sync",
    "round trip",
    "loop",
];

pub fn render(diagnosis: &Diagnosis, paint: Paint) -> String {
    let (colour, verdict) = match diagnosis.verdict {
        Verdict::Healthy => (Colour::Green, "HEALTHY"),
        Verdict::Unknown => (Colour::Yellow, "UNKNOWN"),
        Verdict::Degraded => (Colour::Yellow, "DEGRADED"),
        Verdict::Unavailable
            if diagnosis.cluster.is_none()
                && diagnosis.problems.iter().all(|it| it.code == "no_answer") =>
        {
            (Colour::Red, "UNREACHABLE")
        }
        Verdict::Unavailable => (Colour::Red, "UNAVAILABLE"),
    };
    let mut out = format!("{}: {}\n", paint.paint(colour, verdict), diagnosis.summary);
    if !diagnosis.members.is_empty() {
        let backup = match (diagnosis.backup_age_seconds, diagnosis.backup_lag_seconds) {
            (Some(age), Some(lag)) => {
                let ago = duration(age.saturating_sub(lag));
                format!("{} behind at its last report, {ago} ago", duration(lag))
            }
            (Some(age), None) => format!("at most {} behind", duration(age)),
            (None, _) => "none has reported".to_owned(),
        };
        out += &format!("\n{}\nContinuous backup: {backup}\n", table(&diagnosis.members, paint));
        out.extend(diagnosis.etcd.map(|it| {
            format!(
                "etcd's API: keys {}, size {}, revision {}\n",
                it.keys,
                size(it.bytes),
                it.revision
            )
        }));
    }
    for (title, colour, findings) in [
        ("Problems", Colour::Red, &diagnosis.problems),
        ("Not checked", Colour::Yellow, &diagnosis.not_checked),
        ("Notes", Colour::Bold, &diagnosis.notes),
    ] {
        if !findings.is_empty() {
            out += &format!("\n{}\n", paint.paint(colour, title));
        }
        for finding in findings {
            out += &format!("  - {}\n", finding.message);
            out.extend(finding.action.iter().map(|action| format!("    -> {action}\n")));
        }
    }
    out
}

fn table(members: &[Member], paint: Paint) -> String {
    let rows: Vec<_> = members.iter().map(cells).collect();
    // A column without any value is left out, as that of the certificates is without TLS.
    let widths: Vec<_> = (0..HEADINGS.len())
        .filter_map(|column| {
            let widest = rows.iter().filter_map(|row| row[column].as_ref()).map(String::len).max();
            Some((column, widest?.max(HEADINGS[column].len())))
        })
        .collect();
    let line = |row: [&str; HEADINGS.len()], colour: Option<Colour>| {
        let cells = widths.iter().map(|(column, width)| format!("{:width$}  ", row[*column]));
        let text = cells.collect::<String>().trim_end().to_owned();
        colour.map(|colour| paint.paint(colour, &text)).unwrap_or(text) + "\n"
    };
    let mut out = line(HEADINGS, Some(Colour::Bold));
    for (member, row) in members.iter().zip(&rows) {
        let colour = match member.state {
            State::Ok => None,
            State::CatchingUp | State::NotChecked => Some(Colour::Yellow),
            _ => Some(Colour::Red),
        };
        out += &line(row.each_ref().map(|cell| cell.as_deref().unwrap_or("-")), colour);
    }
    out
}

fn cells(member: &Member) -> [Option<String>; HEADINGS.len()] {
    let evictable = member.memory_evictable_bytes.unwrap_or(0);
    let kept = member.memory_used_bytes.map(|used| used.saturating_sub(evictable));
    let memory = kept.map(|used| match member.memory_limit_bytes {
        Some(limit) => format!("{} of {}", size(limit.saturating_sub(used)), size(limit)),
        None => "no limit".to_owned(),
    });
    let certificate = member.certificate_expires_in_seconds.map(|left| {
        u64::try_from(left).map_or("expired".to_owned(), |left| format!("{} left", duration(left)))
    });
    [
        Some(member.id.to_string()),
        Some(member.address.clone()),
        Some(member.role.to_owned()),
        serde_json::json!(member.state).as_str().map(|state| state.replace('_', " ")),
        member.version.clone(),
        member.lag_entries.map(|lag| lag.to_string()),
        memory,
        member.disk_free_bytes.map(size),
        member.clock_offset_ms.map(|offset| format!("{offset:+} ms")),
        certificate,
        member.sync_us.map(milliseconds),
        member.round_trip_us.map(milliseconds),
        member.loop_percent.map(|percent| format!("{percent}%")),
    ]
}

fn milliseconds(us: u64) -> String {
    format!("{:.1} ms", us as f64 / 1000.0)
}
