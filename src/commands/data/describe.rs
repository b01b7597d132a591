//! Declares `KINFO` and `KLIST`.

use raftkv_proto::integer::parse_integer;

use crate::prelude::*;

pub(crate) const COMMANDS: &[Spec] = &[
    Spec::new("kinfo", -2, Read(100, SET_3))
        .keys(Keys::READS_ALL)
        .marked(Trait::GetOverHttp)
        .doc(
            "key [key ...]",
            "Get keys with their metadata",
            "Per key, nil or `[key, type, revision, TTL in ms or -1, size, value]`. The size is a \
             string's bytes or a collection's elements. A collection's value is its first 100 \
             elements, or about 64 KiB.",
        )
        .complexity("O(N) where N is the number of keys.")
        .own()
        .since("0.2.0"),
    Spec::new("klist", -3, Read(101, SET_3))
        .check(|args| Listing::parse(args).map(drop))
        .targets(|args, visit| visit(Target::Prefix(args.get(1).unwrap_or_default()), Access::Read))
        .doc(
            "prefix limit [AFTER key] [NOVALUES] [DETAILS]",
            "Get a page of the keys with a prefix, with their metadata",
            "The store revision, the items as in KINFO, and the key to continue after or nil. \
             `DETAILS` adds to each item its memory in bytes, its lease or nil, and that lease's \
             remaining ms or -1.",
        )
        .complexity("O(log N + M) where M is the number of keys returned.")
        .own()
        .since("0.2.0"),
];

pub struct Listing<'a> {
    pub prefix: &'a [u8],
    pub limit: usize,
    pub after: Option<&'a [u8]>,
    pub with_values: bool,
    pub with_details: bool,
}

impl Listing<'_> {
    pub fn parse(args: Args<'_>) -> Result<Listing<'_>, CommandError> {
        let (listing, [no_values, with_details]) =
            Listing::parse_with(args, ["novalues", "details"])?;
        Ok(Listing { with_values: !no_values, with_details, ..listing })
    }

    /// Parses `prefix limit [AFTER key]`, and returns which of `flags` are given too.
    pub(crate) fn parse_with<'a>(
        args: Args<'a>,
        flags: [&str; 2],
    ) -> Result<(Listing<'a>, [bool; 2]), CommandError> {
        let limit = args
            .get(2)
            .and_then(parse_integer)
            .filter(|limit| *limit > 0)
            .ok_or(CommandError::NotAnInteger)?;
        let mut listing = Listing {
            prefix: args.get(1).unwrap_or_default(),
            limit: limit as usize,
            after: None,
            with_values: true,
            with_details: false,
        };
        let (mut options, mut given) = (args.iter().skip(3), [false; 2]);
        while let Some(option) = options.next() {
            match flags.iter().position(|flag| is(option, flag)) {
                Some(flag) => given[flag] = true,
                None if is(option, "after") => {
                    listing.after = Some(options.next().ok_or(CommandError::Syntax)?);
                }
                None => return Err(CommandError::Syntax),
            }
        }
        Ok((listing, given))
    }
}
