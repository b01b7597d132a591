//! What a user's rules come to for ordinary commands, so that most checks need not read the rules.
//!
//! A summary is made when a user is first checked. A change of users replaces the [`User`], and with
//! it the summary. It only ever allows a command: everything else takes the full check, which also
//! words the denial. It must therefore allow nothing that the full check would deny.

use raftkv_commands::{CODE_LIMIT, Flags, Spec, Table, Trait};
use raftkv_proto::args::Args;
use raftkv_proto::batch::NEVER_LOGGED;

use super::User;
use crate::state::user::Summary;

/// Whether a command's permission depends only on its name and on the keys that it declares.
fn is_ordinary(spec: &Spec) -> bool {
    spec.code != NEVER_LOGGED
        && spec.keys.first > 0
        && spec.names_only_keys()
        && !spec.name.contains('|')
        && !spec.flags.contains(Flags::NO_AUTH)
        && !spec.has(Trait::NamesSession)
}

impl User {
    #[inline]
    pub(super) fn summary(&self, table: &Table) -> &Summary {
        self.summary.0.get_or_init(|| self.summarise(table))
    }

    #[cold]
    fn summarise(&self, table: &Table) -> Box<Summary> {
        let is_unrestricted = self.has_all_commands
            && self.commands.is_empty()
            && self.has_all_keys()
            && self.channels == ["*"]
            && self.databases.is_none();
        let mut commands = [0; CODE_LIMIT / 64];
        if !is_unrestricted && self.databases.is_none() {
            let has_argument_rule = |spec: &Spec| {
                let mut names = self.commands.iter().filter_map(|rule| rule[1..].split_once('|'));
                names.any(|(name, _)| name == spec.name)
            };
            for spec in table.all().filter(|it| is_ordinary(it) && !has_argument_rule(it)) {
                let code = usize::from(spec.code);
                commands[code / 64] |= u64::from(self.may_run(spec, None)) << (code % 64);
            }
        }
        let patterns = self.keys.iter().filter(|pattern| pattern.reads && pattern.writes);
        let prefixes = patterns.filter_map(|pattern| Some(pattern.prefix()?.into())).collect();
        Box::new(Summary { is_unrestricted, commands, prefixes })
    }

    /// Whether it is enabled and may do anything.
    #[inline]
    pub fn may_do_anything(&self, table: &Table) -> bool {
        self.is_enabled && self.summary(table).is_unrestricted
    }
}

impl Summary {
    #[inline]
    pub(super) fn allows(&self, spec: &Spec, args: Args<'_>) -> bool {
        let code = usize::from(spec.code);
        self.commands[code / 64] >> (code % 64) & 1 == 1
            && !spec.may_name_lease(args)
            && spec.keys.of(args).all(|key| self.prefixes.iter().any(|it| key.starts_with(it)))
    }
}

#[cfg(test)]
mod tests {
    use raftkv_base::types::CommandSet;
    use raftkv_commands::logged::Owned;
    use raftkv_commands::{Scope, TABLE};

    use super::*;
    use crate::acl::Context;
    use crate::machine::StateMachine;

    #[test]
    fn summary_allows_only_what_the_rules_allow() {
        let mut machine = StateMachine::default();
        machine.raise(CommandSet::NEWEST);
        let context = Context { table: &TABLE, store: machine.store(), scope: Scope::default() };
        let operands =
            ["app:1", "app:1 app:2", "app:1 other", "app:1 app:2 app:3 app:4", "app:1 1 other"];
        let rules = "~app:* +@all,~app:* +@all -@write,%R~app:* +@all,~ap?:* +@all,~* +@read -get,\
                     ~app:* +@all -set|app:1,~app:* +@all db=1,~* +set +eval +acquire +txn,~app:1 +@all";
        let mut allowed = 0;
        for rules in rules.split(',') {
            let mut user = User::default();
            rules.split(' ').for_each(|rule| user.apply(rule).unwrap());
            for (spec, operands) in TABLE.all().flat_map(|it| operands.map(|text| (it, text))) {
                let command = Owned::new(spec, [spec.name].into_iter().chain(operands.split(' ')));
                if user.summary(&TABLE).allows(spec, command.args()) {
                    let verdict = context.check_restricted(&user, spec, command.args());
                    assert_eq!(verdict, Ok(()), "{rules}: {} {operands}", spec.name);
                    allowed += 1;
                }
            }
        }
        assert!(allowed > 1000, "{allowed}");
    }

    #[test]
    fn summary_decides_a_set_unless_that_names_a_lease() {
        let mut user = User::default();
        ["~app:*", "+@all"].iter().for_each(|rule| user.apply(rule).unwrap());
        let set = TABLE.find(b"set").unwrap();
        let allows =
            |line: &str| user.summary(&TABLE).allows(set, Owned::new(set, line.split(' ')).args());
        assert!(allows("set app:1 v") && allows("set app:1 lease NX EX 60"));
        assert!(
            !allows("set app:1 v Lease 7")
                && !allows("set app:1 v NX LEASE 7")
                && !allows("set other v")
        );
    }
}
