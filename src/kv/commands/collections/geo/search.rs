//! `GEOSEARCH` and its older forms. A search scans the cells that cover its shape, and then outputs
//! or stores the matches in order.

use std::collections::BinaryHeap;
use std::ops::Range;

use raftkv_base::limits;
use raftkv_commands::Kind::SortedSet;
use raftkv_commands::args::float;
use raftkv_commands::collections::geo::Form;
use raftkv_proto::reply::escape_echo;

use super::point::{Point, Shape};
use super::polygon::Polygon;
use super::{parse_point, parse_unit, position, show_distance, show_point};
use crate::commands::collections::sorted_set;
use crate::commands::collections::sorted_set::{ordered_key, ordinal, split};
use crate::dispatch::prelude::*;

const NO_MEMBER: &str = "ERR could not decode requested zset member";

/// The work of one distance.
const DISTANCE_WORK: usize = 128;

#[derive(Clone, Copy)]
enum Center<'a> {
    Point(Point),
    Member(&'a [u8]),
}

#[derive(Default)]
struct Query<'a> {
    center: Option<Center<'a>>,
    /// With the length of its unit in meters.
    shape: Option<(Shape, f64)>,
    with_distance: bool,
    with_hash: bool,
    with_position: bool,
    is_descending: Option<bool>,
    count: Option<usize>,
    /// The first `count` matches will do, even if others are nearer.
    takes_any: bool,
    destination: Option<&'a [u8]>,
    stores_distance: bool,
    /// Whether command set 5 is in force.
    takes_polygon: bool,
}

fn parse_circle(radius: &[u8], unit: &[u8]) -> Outcome<(Shape, f64)> {
    let radius = float(radius).ok_or("ERR need numeric radius")?;
    ensure(radius >= 0.0, "ERR radius cannot be negative")?;
    parse_unit(unit).map(|unit| (Shape::Circle { radius: radius * unit }, unit))
}

fn parse_box(width: &[u8], height: &[u8], unit: &[u8]) -> Outcome<(Shape, f64)> {
    let width = float(width).ok_or("ERR need numeric width")?;
    let height = float(height).ok_or("ERR need numeric height")?;
    ensure(width >= 0.0 && height >= 0.0, "ERR height or width cannot be negative")?;
    parse_unit(unit).map(|unit| (Shape::Box { width: width * unit, height: height * unit }, unit))
}

impl<'a> Query<'a> {
    /// `args` follow the command's name.
    fn parse(
        call: &Call<'_>,
        set: &Open<'_>,
        form: Form,
        args: ArgSlice<'a>,
    ) -> Outcome<Query<'a>> {
        let (may_store, command_set) = (call.spec.is_write(), call.store().command_set());
        let mut query =
            Query { takes_polygon: command_set.has_redis_8_options(), ..Query::default() };
        let mut rest = match (form, args) {
            (Form::AroundPoint, [_, longitude, latitude, radius, unit, rest @ ..]) => {
                query.center = Some(Center::Point(parse_point(longitude, latitude)?));
                query.shape = Some(parse_circle(radius, unit)?);
                rest
            }
            (Form::AroundMember, [_, member, radius, unit, rest @ ..]) => {
                query.center = Some(Center::Member(member));
                query.shape = Some(parse_circle(radius, unit)?);
                rest
            }
            (Form::General, [_, rest @ ..]) => rest,
            (Form::Stored, [destination, _, rest @ ..]) => {
                query.destination = Some(destination);
                rest
            }
            _ => return Err(SYNTAX),
        };
        while let Some(option) = rest.split_off_first() {
            let taken = query.parse_option(form, may_store, &option.to_ascii_lowercase(), rest)?;
            // Redis looks the member up here, so this error precedes those of later options.
            if command_set.checks_arguments_like_redis()
                && is(option, "frommember")
                && set.count() > 0
            {
                position(call, set, rest[0]).ok_or(NO_MEMBER)?;
            }
            rest = &rest[taken..];
        }
        let is_short = query.destination.is_none_or(|key| key.len() <= limits::KEY_BYTES);
        ensure(is_short, CommandError::KeyTooLong).map(|()| query)
    }

    /// Returns the number of the option's operands.
    fn parse_option(
        &mut self,
        form: Form,
        may_store: bool,
        option: &[u8],
        rest: ArgSlice<'a>,
    ) -> Outcome<usize> {
        let is_general = matches!(form, Form::General | Form::Stored);
        match (option, rest, self.center, &self.shape) {
            (b"withdist", ..) => self.with_distance = true,
            (b"withhash", ..) => self.with_hash = true,
            (b"withcoord", ..) => self.with_position = true,
            (b"any", ..) => self.takes_any = true,
            (b"asc" | b"desc", ..) => self.is_descending = Some(option == b"desc"),
            (b"storedist", ..) if form == Form::Stored => self.stores_distance = true,
            (b"count", [count, ..], ..) => {
                integer(count)?;
                self.count = Some(at_least(count, 1, "ERR COUNT must be > 0")?);
                return Ok(1);
            }
            (b"store" | b"storedist", [key, ..], ..) if may_store && !is_general => {
                (self.destination, self.stores_distance) = (Some(*key), option == b"storedist");
                return Ok(1);
            }
            _ if !is_general => return Err(SYNTAX),
            (.., Some((Shape::Polygon(_), _))) => return Err(SYNTAX),
            (b"bypolygon", [_, _, ..], None, None) if self.takes_polygon => {
                let polygon = Polygon::parse(rest)?;
                let operands = 1 + 2 * polygon.vertices();
                self.center = Some(Center::Point(polygon.center()));
                self.shape = Some((Shape::Polygon(polygon), 1.0));
                return Ok(operands);
            }
            (b"frommember", [member, ..], None | Some(Center::Member(_)), _) => {
                self.center = Some(Center::Member(member));
                return Ok(1);
            }
            (b"fromlonlat", [longitude, latitude, ..], None | Some(Center::Point(_)), _) => {
                self.center = Some(Center::Point(parse_point(longitude, latitude)?));
                return Ok(2);
            }
            (b"byradius", [radius, unit, ..], _, None | Some((Shape::Circle { .. }, _))) => {
                self.shape = Some(parse_circle(radius, unit)?);
                return Ok(2);
            }
            (b"bybox", [width, height, unit, ..], _, None | Some((Shape::Box { .. }, _))) => {
                self.shape = Some(parse_box(width, height, unit)?);
                return Ok(3);
            }
            _ => return Err(SYNTAX),
        }
        Ok(0)
    }

    fn details(&self) -> usize {
        [self.with_distance, self.with_hash, self.with_position].into_iter().map(usize::from).sum()
    }

    /// The center, the shape and the unit, if the options fit together.
    fn validate(&self, form: Form, name: &[u8]) -> Outcome<(Center<'a>, &Shape, f64)> {
        if self.destination.is_some() && self.details() > 0 {
            let what =
                if form == Form::Stored { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            let options = "WITHDIST, WITHHASH and WITHCOORD options";
            return Err(format!("ERR {what} is not compatible with {options}").into());
        }
        let missing = |options| {
            let name = escape_echo(name, limits::ECHO_BYTES);
            format!("ERR exactly one of {options} can be specified for {name}")
        };
        let center = self.center.ok_or_else(|| missing("FROMMEMBER or FROMLONLAT"))?;
        let (shape, unit) = self.shape.as_ref().ok_or_else(|| missing("BYRADIUS and BYBOX"))?;
        ensure(
            !self.takes_any || self.count.is_some(),
            "ERR the ANY argument requires COUNT argument",
        )?;
        Ok((center, shape, *unit))
    }

    /// A number that orders a match at this distance, which was found after `earlier` others.
    fn order(&self, meters: f64, earlier: usize) -> u64 {
        match self.is_descending {
            Some(true) => !meters.to_bits(),
            None if self.count.is_none() || self.takes_any => earlier as u64,
            _ => meters.to_bits(),
        }
    }
}

/// What survives a pause.
#[derive(Default)]
struct Progress {
    /// The ranks that remain to be scanned, last range first.
    unscanned: Vec<Range<usize>>,
    /// The order and the rank of each match. The last one is on top during the scan. After it the
    /// orders are inverted, which puts the first one there.
    kept: BinaryHeap<(u64, usize)>,
    is_inverted: bool,
}

/// Finds the matches. Returns their number.
fn scan(
    call: &mut Call<'_>,
    set: &Open<'_>,
    query: &Query<'_>,
    (center, shape): (Point, &Shape),
) -> Outcome<usize> {
    let (store, limit) = (call.executor.store(), query.count.unwrap_or(usize::MAX));
    let is_resumed = call.job.is_resumed;
    let Progress { unscanned, kept, is_inverted } = call.job.state();
    if !is_resumed {
        let rank = |score: u64| set.seek(store, &ordered_key(ordinal(score as f64), b"")).0;
        let cover = shape.cover(center).into_iter().rev();
        *unscanned = cover.map(|scores| rank(scores.start)..rank(scores.end)).collect();
    }
    while let Some(ranks) = unscanned.last_mut() {
        for (key, _) in set.iter(store, ranks.clone(), false) {
            if query.takes_any && kept.len() == limit {
                break;
            }
            if let Some(meters) = shape.distance_within(center, Point::of_score(split(key).1)) {
                kept.push((query.order(meters, kept.len()), ranks.start));
                if kept.len() > limit {
                    kept.pop();
                }
            }
            ranks.start += 1;
            store.work().add(
                DISTANCE_WORK + if let Shape::Polygon(it) = shape { it.vertices() } else { 0 },
            );
            ensure(!call.executor.is_spent(), Stop::Pause)?;
        }
        unscanned.pop();
    }
    let count = kept.len();
    if !std::mem::replace(is_inverted, true) {
        *kept = kept.drain().map(|(order, rank)| (!order, !rank)).collect();
        call.job.left = 0..count;
    }
    Ok(count)
}

pub(crate) fn search(call: &mut Call<'_>, args: Args<'_>, form: Form) -> Outcome {
    let (name, args) = (args.get(0).unwrap_or_default(), &call.operands(args)?[..]);
    let set = call.open(args[usize::from(form == Form::Stored)], SortedSet)?;
    let query = Query::parse(call, &set, form, args)?;
    let (center, shape, unit) = query.validate(form, name)?;
    let center = match center {
        Center::Point(point) => point,
        Center::Member(_) if set.count() == 0 => Point::of_score(0.0),
        Center::Member(member) => position(call, &set, member).ok_or(NO_MEMBER)?,
    };
    let count = scan(call, &set, &query, (center, shape))?;
    let mut target = call.create(query.destination.unwrap_or_default(), SortedSet);
    let count = call.steps(&mut target, 0..count, |call, target, _| {
        let (_, inverted_rank) = call.job.state::<Progress>().kept.pop().expect("one per step");
        call.job.total += 1;
        let (store, out) = call.io();
        let (member, score) = split(set.at(store, !inverted_rank).0);
        let distance = || center.meters_to(Point::of_score(score)) / unit;
        if query.destination.is_some() {
            let (member, score) =
                (member.to_vec(), if query.stores_distance { distance() } else { score });
            let (store, batch) = (call.executor.store_mut(), &mut call.job.batch);
            sorted_set::insert(store, target, batch, (&member, score));
            return Ok(());
        }
        match query.details() {
            0 => out.bulk(member),
            details => out.nested(1 + details, |out| {
                out.bulk(member);
                query.with_distance.then(|| out.push(&show_distance(distance())));
                query.with_hash.then(|| out.push(&Reply::Integer(score as i64)));
                query.with_position.then(|| out.push(&show_point(out, Point::of_score(score))));
            }),
        }
        call.job.out.check_size(call.store())
    })?;
    if query.destination.is_none() {
        return Ok(call.job.out.array());
    }
    call.save(&mut target, if form == Form::Stored { "geosearchstore" } else { "georadiusstore" });
    Ok(Reply::count(count))
}
