//! Geospatial indexes: sorted sets whose scores encode positions.

mod point;
mod polygon;
mod search;

use point::Point;
use raftkv_commands::Kind::SortedSet;
use raftkv_commands::args::float;
use raftkv_commands::collections::geo::Form;
use search::search;

use super::sorted_set;
use crate::dispatch::Output;
use crate::dispatch::prelude::*;

pub(crate) const HANDLERS: &[Handler] = &[
    Handler::data("geoadd", add),
    Handler::data("geodist", distance),
    Handler::data("geohash", geohashes),
    Handler::data("geopos", positions),
    Handler::data("georadius", |call, args| search(call, args, Form::AroundPoint)),
    Handler::data("georadius_ro", |call, args| search(call, args, Form::AroundPoint)),
    Handler::data("georadiusbymember", |call, args| search(call, args, Form::AroundMember)),
    Handler::data("georadiusbymember_ro", |call, args| search(call, args, Form::AroundMember)),
    Handler::data("geosearch", |call, args| search(call, args, Form::General)),
    Handler::data("geosearchstore", |call, args| search(call, args, Form::Stored)),
];

fn parse_point(longitude: &[u8], latitude: &[u8]) -> Outcome<Point> {
    let (longitude, latitude) =
        float(longitude).zip(float(latitude)).ok_or(CommandError::NotAFloat)?;
    let invalid =
        || format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into();
    Some(Point { longitude, latitude }).filter(|point| point.is_valid()).ok_or_else(invalid)
}

/// The length of a unit in meters.
fn parse_unit(name: &[u8]) -> Outcome<f64> {
    let units = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
    let found = units.into_iter().find(|(unit, _)| is(name, unit));
    Ok(found.ok_or("ERR unsupported unit provided. please use M, KM, FT, MI")?.1)
}

fn show_distance(distance: f64) -> Reply {
    let scaled = (distance * 1e4).round_ties_even() as u64;
    Reply::Bulk(format!("{}.{:04}", scaled / 10_000, scaled % 10_000).into())
}

fn show_point(out: &Output, point: Point) -> Reply {
    let show = |degrees: f64| {
        let digits = format!("{degrees:.17}");
        let digits = digits.trim_end_matches('0').trim_end_matches('.');
        match out.is_resp3 {
            true => Reply::Encoded(format!(",{digits}\r\n").into()),
            false => Reply::bulk(digits.as_bytes()),
        }
    };
    Reply::Array(vec![show(point.longitude), show(point.latitude)])
}

fn position(call: &Call<'_>, set: &Open<'_>, member: &[u8]) -> Option<Point> {
    sorted_set::score_of(call.store(), set, member).map(Point::of_score)
}

fn add(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    const OPTIONS: [&str; 3] = ["nx", "xx", "ch"];
    let args = &call.operands(args)?[..];
    let (options, rest) = args[1..].split_at(
        args[1..].iter().take_while(|word| OPTIONS.iter().any(|name| is(word, name))).count(),
    );
    let [nx, xx, counts_changes] = OPTIONS.map(|name| options.iter().any(|word| is(word, name)));
    let (triples @ [_, ..], [], false) = (rest.as_chunks().0, rest.as_chunks::<3>().1, nx && xx)
    else {
        return Err(SYNTAX);
    };
    if !call.job.is_resumed {
        triples.iter().try_for_each(|[x, y, _]| parse_point(x, y).map(drop))?;
    }
    let mut set = call.open(args[0], SortedSet)?;
    let count = call.steps(&mut set, 0..triples.len(), |call, set, at| {
        let [longitude, latitude, member] = triples[at];
        let score = parse_point(longitude, latitude)?.score();
        let is_allowed = |old: Option<f64>| if old.is_some() { !nx } else { !xx };
        let changed =
            sorted_set::update(call, set, member, |old| Ok(is_allowed(old).then_some(score)))?;
        call.job.total += usize::from(changed.is_some_and(|old| counts_changes || old.is_none()));
        Ok(())
    })?;
    call.save(&mut set, "zadd");
    Ok(Reply::count(count))
}

fn distance(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    ensure(args.len() <= 4, SYNTAX)?;
    let unit = args.get(3).map_or(Ok(1.0), |name| parse_unit(name))?;
    let set = call.open(args[0], SortedSet)?;
    let ends = position(call, &set, args[1]).zip(position(call, &set, args[2]));
    Ok(ends.map_or(Reply::Nil, |(from, to)| show_distance(from.meters_to(to) / unit)))
}

fn each_position(
    call: &mut Call<'_>,
    args: Args<'_>,
    show: fn(&Output, Option<Point>) -> Reply,
) -> Outcome {
    let args = &call.operands(args)?[..];
    call.steps(&mut call.open(args[0], SortedSet)?, 1..args.len(), |call, set, at| {
        call.job.out.push(&show(&call.job.out, position(call, set, args[at])));
        call.job.out.check_size(call.store())
    })?;
    Ok(call.job.out.array())
}

fn geohashes(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    each_position(call, args, |_, point| {
        point.map_or(Reply::Nil, |point| Reply::Bulk(point.geohash().into()))
    })
}

fn positions(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    each_position(call, args, |out, point| {
        point.map_or(Reply::NilArray, |point| show_point(out, point))
    })
}
