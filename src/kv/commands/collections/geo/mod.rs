//! Geospatial indexes: sorted sets whose scores encode positions.

mod point;
mod polygon;
mod search;

use point::Point;
use search::{Form, search};

use super::sorted_set;
use crate::kv::dispatch::args::float;
use crate::kv::dispatch::prelude::*;
use crate::kv::dispatch::{Handler, Output};
use crate::kv::state::collection::Kind::SortedSet;

const MATCHES: &str = "The members, each with the requested details.";
const UNSORTED: &str = "Without ASC or DESC, the order can differ from Redis's.";

const fn declare(name: &'static str, arity: i32, handler: Handler) -> Spec {
    Spec::new(name, arity, handler)
        .of(SortedSet)
        .marked(Trait::Geo)
        .keys(Keys::READS)
        .since("3.2.0")
}

/// A search that has the options `STORE` and `STOREDIST`.
const fn storing(name: &'static str, arity: i32, handler: Handler) -> Spec {
    declare(name, arity, handler)
        .with(&[Flags::DENYOOM])
        .marked(Trait::MovableKeys)
        .expansion(|_| Expansion::Copy)
        .differs(UNSORTED)
}

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    declare("geoadd", -5, Write(251, SET_4, add)).with(&[Flags::DENYOOM]).keys(Keys::CHANGES).doc(
        "key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]",
        "Add members or change their positions",
        "The number added.",
    ),
    declare("geodist", -4, Read(252, SET_4, distance)).doc(
        "key member1 member2 [M|KM|FT|MI]",
        "Get the distance between two members",
        "The distance, or nil.",
    ),
    declare("geohash", -2, Read(253, SET_4, geohashes)).doc(
        "key [member ...]",
        "Get the geohashes of members",
        "A geohash or nil per member.",
    ),
    declare("geopos", -2, Read(254, SET_4, positions)).doc(
        "key [member ...]",
        "Get the positions of members",
        "The longitude and latitude, or nil, per member.",
    ),
    storing("georadius", -6, Write(255, SET_4, |call, args| search(call, args, Form::AroundPoint)))
        .targets(|args, visit| search::targets(args, Form::AroundPoint, visit))
        .doc(
            "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT \
             count [ANY]] [ASC|DESC] [STORE|STOREDIST destination]",
            "Find the members within a distance of a position",
            MATCHES,
        ),
    declare(
        "georadius_ro",
        -6,
        Read(256, SET_4, |call, args| search(call, args, Form::AroundPoint)),
    )
    .differs(UNSORTED)
    .doc(
        "key longitude latitude radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT \
             count [ANY]] [ASC|DESC]",
        "GEORADIUS without STORE",
        MATCHES,
    )
    .since("3.2.10"),
    storing(
        "georadiusbymember",
        -5,
        Write(257, SET_4, |call, args| search(call, args, Form::AroundMember)),
    )
    .targets(|args, visit| search::targets(args, Form::AroundMember, visit))
    .doc(
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC|DESC] [STORE|STOREDIST destination]",
        "Find the members within a distance of a member",
        MATCHES,
    ),
    declare(
        "georadiusbymember_ro",
        -5,
        Read(258, SET_4, |call, args| search(call, args, Form::AroundMember)),
    )
    .differs(UNSORTED)
    .doc(
        "key member radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC|DESC]",
        "GEORADIUSBYMEMBER without STORE",
        MATCHES,
    )
    .since("3.2.10"),
    declare("geosearch", -7, Read(259, SET_4, |call, args| search(call, args, Form::General)))
        .since("6.2.0")
        .differs(UNSORTED)
        .doc(
            "key [FROMMEMBER member | FROMLONLAT longitude latitude] [BYRADIUS radius unit | BYBOX \
             width height unit | BYPOLYGON count longitude latitude ...] [ASC|DESC] [COUNT count \
             [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
            "Find the members in a circle, a box or a polygon",
            MATCHES,
        ),
    declare("geosearchstore", -8, Write(260, SET_4, |call, args| search(call, args, Form::Stored)))
        .with(&[Flags::DENYOOM])
        .keys(Keys::two(&["OW", "update"], &["RO", "access"]))
        .expansion(|_| Expansion::Copy)
        .since("6.2.0")
        .doc(
            "destination source [FROMMEMBER member | FROMLONLAT longitude latitude] [BYRADIUS \
             radius unit | BYBOX width height unit | BYPOLYGON count longitude latitude ...] \
             [ASC|DESC] [COUNT count [ANY]] [STOREDIST]",
            "Store the members in a circle, a box or a polygon",
            "The number stored.",
        ),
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
    call.save(&set, "zadd");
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
