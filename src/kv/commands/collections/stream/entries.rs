//! Adding, reading and trimming the entries of a stream.

use raftkv_commands::Kind::Stream;
use raftkv_commands::collections::stream::ids::{Id, parse_id};

use super::deletion::References;
use super::layout;
use super::layout::{Group, Meta, id_of, parse_bound, show};
use super::producers::Token;
use crate::dispatch::prelude::*;
use crate::state::collection::Collection;
use crate::state::store::Store;

/// How many entries a trim with `~` removes at most, unless it has a LIMIT.
const APPROXIMATE_LIMIT: usize = 10_000;

/// A trim with `~` waits while its surplus is only a part of one leaf of at most this size, and at most
/// this share of the entries that stay. It then drops whole leaves, as Redis does its nodes.
const SURPLUS_BYTES: usize = 4096;
const SURPLUS_SHARE: usize = 10;

#[derive(Clone, Copy)]
enum Keep {
    Newest(usize),
    From(Id),
}

#[derive(Default)]
struct Options {
    keep: Option<Keep>,
    is_approximate: bool,
    limit: Option<usize>,
    must_exist: bool,
    references: Option<References>,
    /// With `IDMPAUTO`, its name is still empty.
    token: Option<Token>,
}

impl Options {
    /// Leaves `rest` at the first word that is no option.
    fn parse(call: &Call<'_>, rest: &mut ArgSlice<'_>) -> Outcome<Options> {
        const BOTH: &str =
            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible";
        const NO_STRATEGY: &str =
            "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy";
        let mut options = Options::default();
        while let [option, tail @ ..] = *rest
            && !matches!(option, [b'*' | b'0'..=b'9', ..])
        {
            if tail.is_empty()
                || !["maxlen", "minid", "limit", "nomkstream"].iter().any(|name| is(option, name))
            {
                match call.store().command_set().has_redis_8_options()
                    && options.parse_newer(rest)?
                {
                    true => continue,
                    false => break,
                }
            }
            *rest = tail;
            if is(option, "nomkstream") {
                options.must_exist = true;
            } else if is(option, "limit") {
                options.limit = Some(
                    usize::try_from(integer(operand(rest)?)?)
                        .or(Err("ERR The LIMIT argument must be >= 0."))?,
                );
            } else {
                ensure(options.keep.is_none(), BOTH)?;
                options.is_approximate =
                    matches!(tail, [b"~" | b"=", _, ..]) && operand(rest)? == b"~";
                options.keep = Some(match is(option, "minid") {
                    true => Keep::From(parse_id(operand(rest)?, 0)?),
                    false => Keep::Newest(
                        usize::try_from(integer(operand(rest)?)?)
                            .or(Err("ERR The MAXLEN argument must be >= 0."))?,
                    ),
                });
            }
        }
        let is_like_redis = call.store().command_set().checks_arguments_like_redis();
        let has_limit = options.limit.is_some_and(|limit| limit > 0 || !is_like_redis);
        ensure(!has_limit || options.keep.is_some(), NO_STRATEGY)?;
        ensure(
            options.keep.is_some()
                || call.spec.name != "xtrim"
                || !rest.is_empty()
                || !is_like_redis,
            "ERR syntax error, XTRIM must be called with a trimming strategy",
        )?;
        ensure(
            options.limit.is_none() || options.is_approximate,
            "ERR syntax error, LIMIT cannot be used without the special ~ option",
        )?;
        options.limit = options
            .limit
            .or(options.is_approximate.then_some(APPROXIMATE_LIMIT))
            .filter(|limit| *limit > 0);
        Ok(options)
    }

    /// Takes an option of command set 5, and returns whether there was one.
    fn parse_newer(&mut self, rest: &mut ArgSlice<'_>) -> Outcome<bool> {
        let (option, producer, name, tail) = match **rest {
            [option, producer, name, ref tail @ ..] if is(option, "idmp") => {
                ("IDMP", producer, Some(name), tail)
            }
            [option, producer, ref tail @ ..] if is(option, "idmpauto") => {
                ("IDMPAUTO", producer, None, tail)
            }
            [option, ..] if self.references.is_none() => {
                self.references = References::parse(option);
                *rest = &rest[usize::from(self.references.is_some())..];
                return Ok(self.references.is_some());
            }
            _ => return Ok(false),
        };
        let empty = |what| format!("ERR syntax error, {option} requires a non-empty {what} ID");
        ensure(self.token.is_none(), "ERR syntax error, IDMP/IDMPAUTO specified multiple times")?;
        ensure(!producer.is_empty(), empty("producer"))?;
        ensure(name.is_none_or(|name| !name.is_empty()), empty("idempotent"))?;
        let token = Token { producer: producer.to_vec(), name: name.unwrap_or_default().to_vec() };
        *rest = tail;
        self.token.insert(token).check().and(Ok(true))
    }

    /// Whether a small surplus may stay. In a migration, the source has decided how many entries stay.
    fn may_wait(&self, call: &Call<'_>) -> bool {
        self.is_approximate
            && !call.job.is_resumed
            && call.store().command_set().trims_streams_in_batches()
            && !call.store().is_mirror()
    }

    fn trim(
        &self,
        call: &mut Call<'_>,
        stream: &mut Open<'_>,
        known_length: Option<usize>,
    ) -> Outcome<usize> {
        let keep = match self.keep {
            // A paused trim must reach its loop, which has the collection and the count so far.
            Some(Keep::Newest(count)) if stream.count() <= count && !call.job.is_resumed => None,
            keep => keep,
        };
        let Some(keep) = keep else { return Ok(0) };
        let store = call.store();
        let length = known_length.unwrap_or_else(|| layout::length(store, stream));
        let surplus = match keep {
            Keep::Newest(count) => length.saturating_sub(count),
            Keep::From(id) => length - layout::entries(store, stream, id, Id::MAX).len(),
        };
        if self.may_wait(call)
            && surplus > 0
            && surplus * SURPLUS_SHARE <= length - surplus
            && let (end, bytes) = stream.leaf_around(store, layout::FIRST_ENTRY_RANK)
            && layout::FIRST_ENTRY_RANK + surplus < end
            && bytes <= SURPLUS_BYTES
        {
            return Ok(0);
        }
        let most = surplus.min(self.limit.unwrap_or(usize::MAX));
        let removed = match self.references.unwrap_or_default() {
            References::Keep => {
                call.remove_runs(stream, 0..most, |_| (layout::FIRST_ENTRY_RANK, usize::MAX))?
            }
            references => {
                // An entry that is skipped leaves a later one to be removed, but not under MINID.
                let examined = match keep {
                    Keep::Newest(_) if most > 0 => length,
                    _ => surplus,
                };
                let most = *call.job.state::<Option<usize>>().get_or_insert(most);
                call.steps(stream, 0..examined, |call, stream, seen| {
                    let rank = layout::FIRST_ENTRY_RANK + seen - call.job.total;
                    let id = id_of(stream.at(call.store(), rank).0);
                    if references.resolve(call.store_mut(), stream, id) {
                        call.job.total += stream.remove_at(call.store_mut(), rank, 1);
                    } else if is_undelivered(call.store(), stream, id) {
                        call.stop_if(true);
                    } else {
                        call.job.left.start += count_pending(call.store(), stream, rank + 1);
                    }
                    call.stop_if(call.job.total == most);
                    Ok(())
                })?
            }
        };
        call.save(stream, "xtrim");
        Ok(removed)
    }
}

/// Whether some group has yet to read this entry, and so all later ones too.
fn is_undelivered(store: &Store, stream: &Collection, id: Id) -> bool {
    Group::all(store, stream).any(|rank| Group::decode(stream.at(store, rank)).last < id)
}

/// How many consecutive entries from `rank` on are pending in some group. It looks at a few hundred
/// at most, and reads them side by side with the deliveries, which is far cheaper than lookups.
fn count_pending(store: &Store, stream: &Collection, rank: usize) -> usize {
    const WINDOW: usize = 512;
    let ids = |ranks| stream.iter(store, ranks, false).map(|(key, _)| id_of(key));
    let end = layout::FIRST_ENTRY_RANK + layout::length(store, stream);
    let window: Vec<_> = ids(rank..end.min(rank + WINDOW)).collect();
    let Some((first, last)) = window.first().zip(window.last()) else { return 0 };
    let (mut is_pending, mut count) = (vec![false; window.len()], 0);
    for rank in Group::all(store, stream) {
        let group = Group::decode(stream.at(store, rank));
        let mut at = 0;
        for id in ids(group.pending(store, stream, None, [*first, *last])).take(2 * WINDOW) {
            at += window[at..].iter().take_while(|entry| **entry < id).count();
            is_pending[at] |= window[at] == id;
        }
        count += is_pending[count..].iter().take_while(|it| **it).count();
        if count == window.len() {
            break;
        }
    }
    count
}

/// `XADD`. It adds the entry in its first slice, and may pause while it trims.
pub(crate) fn add(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut rest = &args[1..];
    let mut options = Options::parse(call, &mut rest)?;
    let is_automatic = rest.first().is_none_or(|id| *id == b"*");
    // The lowest and the highest acceptable ID.
    let [low, high] = match rest.split_off_first().copied().unwrap_or(b"*") {
        b"*" => [raftkv_commands::collections::stream::ids::id(call.unix_ms(), 0), Id::MAX],
        [ms @ .., b'-', b'*'] if !ms.contains(&b'-') => [parse_id(ms, 0)?, parse_id(ms, u64::MAX)?],
        id => [parse_id(id, 0)?; 2],
    };
    // A migration's source replicates the command with the ID that it has chosen.
    ensure(
        options.token.is_none() || is_automatic || call.store().is_mirror(),
        "ERR syntax error, IDMP/IDMPAUTO can be used only with auto-generated IDs",
    )?;
    if rest.is_empty() || !rest.len().is_multiple_of(2) {
        return Err(call.wrong_arity());
    }
    ensure(high > 0, "ERR The ID specified in XADD must be greater than 0-0")?;
    let mut stream = call.open(args[0], Stream)?;
    if options.must_exist && stream.count() == 0 {
        return Ok(Reply::Nil);
    }
    let ((cursor, mut meta), mut length) = (Meta::locate(call.store(), &stream), None);
    if !call.job.is_resumed {
        if let Some(token) = &mut options.token {
            if token.name.is_empty() {
                token.name = Token::name_of(rest);
            }
            if is_automatic && let Some(id) = token.count_duplicate(call.store_mut(), &mut stream) {
                call.save_unwatched(&mut stream, "");
                return Ok(show(id));
            }
        }
        let next = meta
            .last
            .checked_add(1)
            .ok_or("ERR The stream has exhausted the last possible ID, unable to add more items")?;
        ensure(
            next <= high,
            "ERR The ID specified in XADD is equal or smaller than the target stream top item",
        )?;
        call.store_mut().note_stream_end(args[0], meta.last);
        (meta.last, meta.added) = (next.max(low), meta.added.saturating_add(1));
        meta.put_at(call.store_mut(), &mut stream, &cursor);
        length =
            Some(layout::append(call.store_mut(), &mut stream, meta.last, &layout::pack(rest)));
        if let Some(token) = &options.token {
            token.record(call.store_mut(), &mut stream, meta.last);
        }
        call.save(&mut stream, "xadd");
        stream.is_changed = false;
    }
    options.trim(call, &mut stream, length)?;
    Ok(show(meta.last))
}

/// `XTRIM`
pub(crate) fn trim(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let mut rest = &args[1..];
    let options = Options::parse(call, &mut rest)?;
    ensure(rest.is_empty() && !options.must_exist && options.token.is_none(), SYNTAX)?;

    let mut stream = call.open(args[0], Stream)?;
    options.trim(call, &mut stream, None).map(Reply::count)
}

/// Validates IDs before a loop that must not fail halfway.
pub(crate) fn check_ids(call: &Call<'_>, words: ArgSlice<'_>) -> Outcome<()> {
    if call.job.is_resumed {
        Ok(())
    } else {
        words.iter().try_for_each(|word| parse_id(word, 0).map(drop))
    }
}

/// `XRANGE` and `XREVRANGE`.
pub(crate) fn range(call: &mut Call<'_>, args: Args<'_>, is_reverse: bool) -> Outcome {
    let args = &call.operands(args)?[..];
    let (start, end) = if is_reverse { (args[2], args[1]) } else { (args[1], args[2]) };
    let (first, last) = (parse_bound(start, false)?, parse_bound(end, true)?);
    let count = match args[3..] {
        [] => usize::MAX,
        [option, count] if is(option, "count") => integer(count)?.max(0) as usize,
        _ => return Err(SYNTAX),
    };
    let stream = call.open(args[0], Stream)?;
    if count == 0 && stream.count() > 0 {
        return Ok(Reply::NilArray);
    }
    call.emit(
        &stream,
        layout::entries(call.store(), &stream, first, last),
        is_reverse,
        |job, _, entry| {
            layout::push_entry(&mut job.out, entry);
            if job.out.count == count {
                job.left = 0..0;
            }
        },
    )?;
    Ok(call.job.out.array())
}

/// `XSETID`
pub(crate) fn set_id(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    let smaller = |than| format!("ERR The ID specified in XSETID is smaller than {than}");
    let (last, mut added, mut max_deleted, mut rest) = (parse_id(args[1], 0)?, None, 0, &args[2..]);
    while let Some(option) = rest.split_off_first() {
        match &option.to_ascii_lowercase()[..] {
            b"entriesadded" => added = Some(integer(operand(&mut rest)?)?),
            b"maxdeletedid" => max_deleted = parse_id(operand(&mut rest)?, 0)?,
            _ => return Err(SYNTAX),
        }
        ensure(added.unwrap_or(0) >= 0, "ERR entries_added must be positive")?;
        ensure(last >= max_deleted, smaller("the provided max_deleted_entry_id"))?;
    }
    let mut stream = call.open(args[0], Stream)?;
    ensure(stream.count() > 0, CommandError::NoSuchKey)?;
    let (cursor, meta) = Meta::locate(call.store(), &stream);
    ensure(last >= meta.max_deleted, smaller("current max_deleted_entry_id"))?;
    ensure(
        last >= meta.last || layout::entries_after(call.store(), &stream, last).is_empty(),
        smaller("the target stream top item"),
    )?;
    ensure(
        added.is_none_or(|added| added as usize >= layout::length(call.store(), &stream)),
        "ERR The entries_added specified in XSETID is smaller than the target stream length",
    )?;
    let max_deleted = if max_deleted == 0 { meta.max_deleted } else { max_deleted };
    Meta { last, max_deleted, added: added.unwrap_or(meta.added) }.put_at(
        call.store_mut(),
        &mut stream,
        &cursor,
    );
    call.save_unwatched(&mut stream, "xsetid");
    Ok(Reply::OK)
}
