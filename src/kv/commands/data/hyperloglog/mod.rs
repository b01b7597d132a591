//! PFADD, PFCOUNT and PFMERGE. A HyperLogLog is a string in Redis's format.

mod estimates;
mod sketch;

use sketch::Sketch;

use crate::config::NotifyFlags;
use crate::kv::dispatch::prelude::*;
use crate::kv::state::store::Store;

const ERRORS: &str = "`WRONGTYPE Key is not a valid HyperLogLog string value.`, `INVALIDOBJ \
                      Corrupted HLL object detected`";

pub(in crate::kv) const COMMANDS: &[Spec] = &[
    Spec::new("pfadd", -2, Write(237, SET_4, add))
        .with(&[Flags::DENYOOM, Flags::FAST])
        .keys(Keys::INSERTS)
        .marked(Trait::HyperLogLog)
        .notifies("pfadd", NotifyFlags::STRING)
        .doc(
            "key [element ...]",
            "Add elements to a HyperLogLog",
            "1 if the key was created or changed, otherwise 0.",
        )
        .complexity("O(1) per element.")
        .since("2.8.9")
        .errors(ERRORS),
    Spec::new("pfcount", -2, Read(238, SET_4, count))
        .keys(Keys::READS_ALL)
        .marked(Trait::HyperLogLog)
        .doc(
            "key [key ...]",
            "Estimate the number of distinct elements in the union of HyperLogLogs",
            "The estimate, with a standard error of 0.81%.",
        )
        .complexity("O(1) per key.")
        .since("2.8.9")
        .errors(ERRORS)
        .differs("It never changes the value to cache the estimate."),
    Spec::new("pfmerge", -2, Write(239, SET_4, merge))
        .with(&[Flags::DENYOOM])
        .keys(Keys::all(1, &["RW", "access", "insert"]))
        .targets(|args, visit| {
            for (at, key) in args.iter().skip(1).enumerate() {
                visit(Target::Key(key), if at == 0 { Access::ReadWrite } else { Access::Read });
            }
        })
        .marked(Trait::HyperLogLog)
        .notifies("pfadd", NotifyFlags::STRING)
        .expansion(|_| Expansion::Padding(sketch::DENSE_BYTES as u64))
        .doc("key [source ...]", "Add other HyperLogLogs to one", help::OK)
        .complexity("O(1) per key.")
        .since("2.8.9")
        .errors(ERRORS),
];

fn load(store: &Store, key: &[u8]) -> Outcome<Option<Sketch>> {
    Ok(string_at(store, key)?.map(Sketch::decode).transpose()?)
}

/// Stores the job's sketch, and keeps the key's TTL.
fn save(call: &mut Call<'_>, key: &[u8]) {
    let (store, sketch) = (call.executor.store_mut(), std::mem::take::<Sketch>(call.job.state()));
    let deadline = store.get(key).and_then(|item| item.deadline);
    store.edit(key, &sketch.encode(), deadline);
}

fn add(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    if !call.job.is_resumed {
        match load(call.store(), args[0])? {
            Some(sketch) => *call.job.state() = sketch,
            None => call.job.total = 1,
        }
    }
    let changes = call.each(1..args.len(), |call, at| {
        call.store().work().add(args[at].len());
        call.job.total += usize::from(call.job.state::<Sketch>().add(args[at]));
        Ok(())
    })?;
    if changes > 0 {
        save(call, args[0]);
    }
    Ok(Reply::count(changes.min(1)))
}

/// Merges the keys into the job's sketch.
fn unite(call: &mut Call<'_>, keys: ArgSlice<'_>) -> Outcome<usize> {
    call.each(0..keys.len(), |call, at| {
        if let Some(sketch) = load(call.store(), keys[at])? {
            call.store().work().add(4 * sketch::REGISTERS);
            call.job.state::<Sketch>().merge(sketch);
        }
        Ok(())
    })
}

fn count(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    if let [key] = *args
        && let Some(item) = call.store().get_part(key)
        && item.value.len() == sketch::DENSE_VALUE_BYTES
    {
        call.store().work().add(item.value.len());
        return Ok(Reply::Integer(estimates::of_dense(item.value, item.revision)?));
    }
    unite(call, args)?;
    Ok(Reply::Integer(call.job.state::<Sketch>().estimate()))
}

fn merge(call: &mut Call<'_>, args: Args<'_>) -> Outcome {
    let args = &call.operands(args)?[..];
    unite(call, args)?;
    save(call, args[0]);
    Ok(Reply::OK)
}
