//! Every short sequence of an operator's procedures, against the code that decides when clusters meet.
//!
//! The model has machines, clusters that dial their members' machines, and proxies. It knows which
//! cluster the operator means to be production, which the decisions do not. After each step:
//!
//! - *production-serves*: a production with a running majority is never stopped.
//! - *one-history*: no other cluster serves at its addresses then, nor has one serving node of it as a
//!   member while it serves itself.
//! - *no-rehearsal*: no proxy uses a rehearsal, and no empty node of production joins one.

use std::collections::{BTreeMap, BTreeSet};

use raftkv_base::meeting::{Claim, Decision, Member, Party, Share, Standing, decide, is_replaced};
use raftkv_base::types::{Ancestry, Lineage};

const DEPTH: usize = 5;
const NAME: &str = "main";

type Machine = u8;

/// Production starts with three voters and a learner. Proxies list these and a retired machine.
const LEARNER: Machine = 3;
const RETIRED: Machine = 4;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Step {
    StopVoters,
    StartOne,
    StartAll,
    TakeOver,
    Grow,
    Replace,
    /// Restores the latest backup on most of the voters' machines, and forgets the others.
    RestoreInPlace,
    Rehearse(Site, Backup),
    RehearseTakeover,
    Clone,
    Rebuild,
    /// The three initial members of five lose their disks and their notes, and bootstrap again.
    WipeFounders {
        is_used: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Site {
    Retired,
    Member,
    /// A member's machine and two new ones.
    MemberAndOthers,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Backup {
    Latest,
    First,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Purpose {
    /// It is production, or once was.
    Real,
    Rehearsal,
    Accident,
}

#[derive(Clone, Debug)]
struct Cluster {
    ancestry: Ancestry,
    voters: Vec<Machine>,
    learner: Option<Machine>,
    purpose: Purpose,
    is_used: bool,
    is_fenced: bool,
}

impl Cluster {
    fn members(&self) -> impl Iterator<Item = Machine> {
        self.voters.iter().copied().chain(self.learner)
    }
}

#[derive(Clone, Debug)]
struct World {
    clusters: Vec<Cluster>,
    production: usize,
    /// The cluster whose data each machine has.
    disks: BTreeMap<Machine, usize>,
    stopped: BTreeSet<Machine>,
    /// Each running node's strongest decision.
    decisions: BTreeMap<Machine, Decision>,
    /// The cluster that a proxy has followed since the start.
    followed: usize,
    next_machine: Machine,
    steps: Vec<Step>,
}

impl World {
    fn new() -> World {
        let mut world = World {
            clusters: Vec::new(),
            production: 0,
            disks: BTreeMap::new(),
            stopped: BTreeSet::new(),
            decisions: BTreeMap::new(),
            followed: 0,
            next_machine: RETIRED + 1,
            steps: Vec::new(),
        };
        world.bootstrap(vec![0, 1, 2], Purpose::Real);
        world.clusters[0].learner = Some(LEARNER);
        world.disks.insert(LEARNER, 0);
        world
    }

    fn random(&self) -> u64 {
        (self.clusters.len() as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    fn found(&mut self, ancestry: Ancestry, voters: Vec<Machine>, purpose: Purpose) {
        let number = self.clusters.len();
        for machine in &voters {
            self.disks.insert(*machine, number);
            self.stopped.remove(machine);
        }
        if purpose == Purpose::Real {
            self.production = number;
        }
        let (learner, is_used, is_fenced) = (None, true, false);
        self.clusters.push(Cluster { ancestry, voters, learner, purpose, is_used, is_fenced });
    }

    fn bootstrap(&mut self, voters: Vec<Machine>, purpose: Purpose) {
        self.found(Ancestry::new([Lineage::bootstrapped(self.random())]), voters, purpose);
    }

    fn copy(&mut self, origin: usize, voters: Vec<Machine>, purpose: Purpose) {
        let origin = &self.clusters[origin].ancestry;
        let lineage = Lineage::copy_of(origin.own().fingerprint(NAME), self.random());
        self.found(origin.of_descendant(lineage), voters, purpose);
    }

    fn take_over(&mut self, machine: Machine) {
        let old = &self.clusters[self.disks[&machine]];
        let ancestry = old.ancestry.of_descendant(old.ancestry.own().successor(self.random()));
        self.found(ancestry, vec![machine], old.purpose);
    }

    fn new_machines(&mut self, count: u8) -> Vec<Machine> {
        self.next_machine += count;
        (self.next_machine - count..self.next_machine).collect()
    }

    fn runs(&self, machine: Machine) -> Option<usize> {
        self.disks.get(&machine).copied().filter(|_| !self.stopped.contains(&machine))
    }

    fn has_majority(&self, number: usize) -> bool {
        let voters = self.clusters[number].voters.iter();
        voters.map(|it| self.runs(*it) == Some(number)).collect::<Share>().is_most()
    }

    /// The cluster that acknowledges commands at this machine.
    fn serves(&self, machine: Machine) -> Option<usize> {
        self.runs(machine).filter(|number| {
            self.has_majority(*number)
                && !self.clusters[*number].is_fenced
                && self.decisions.get(&machine) != Some(&Decision::Pause)
        })
    }

    fn is_serving(&self, number: usize) -> bool {
        self.clusters[number].members().any(|it| self.serves(it) == Some(number))
    }

    /// Returns `None` if the step makes no sense now.
    fn take(&mut self, step: Step) -> Option<()> {
        let (own, require) = (self.production, |is_so: bool| is_so.then_some(()));
        let Cluster { voters, learner, .. } = self.clusters[own].clone();
        let intact: Vec<_> =
            voters.iter().copied().filter(|it| self.disks.get(it) == Some(&own)).collect();
        match step {
            Step::StopVoters => {
                require(self.has_majority(own))?;
                self.stopped.extend(intact);
            }
            Step::StartOne => drop(self.stopped.pop_first()?),
            Step::StartAll => require(std::mem::take(&mut self.stopped).len() > 1)?,
            Step::TakeOver => {
                require(!self.has_majority(own))?;
                self.take_over(learner.or(intact.last().copied())?);
            }
            Step::Grow => {
                require(self.has_majority(own) && voters.len() < 5)?;
                let added = self.new_machines(2);
                self.disks.extend(added.iter().map(|it| (*it, own)));
                self.clusters[own].voters.extend(added);
            }
            Step::Replace => {
                require(self.has_majority(own))?;
                let new = self.new_machines(1)[0];
                let old = std::mem::replace(&mut self.clusters[own].voters[0], new);
                self.disks.retain(|machine, disk| (*machine, *disk) != (old, own));
                self.disks.insert(new, own);
            }
            Step::RestoreInPlace => {
                self.copy(own, voters[..voters.len() / 2 + 1].to_vec(), Purpose::Real);
                self.clusters.last_mut()?.voters = voters;
            }
            Step::Rehearse(site, backup) => {
                require(backup == Backup::Latest || own != 0)?;
                require(site == Site::Retired || intact.len() > voters.len() / 2 + 1)?;
                let machines = match site {
                    Site::Retired => vec![RETIRED],
                    Site::Member => vec![intact[0]],
                    Site::MemberAndOthers => [vec![intact[0]], self.new_machines(2)].concat(),
                };
                self.copy(
                    if backup == Backup::Latest { own } else { 0 },
                    machines,
                    Purpose::Rehearsal,
                );
            }
            Step::RehearseTakeover => {
                let last = self.clusters.last().filter(|it| it.purpose == Purpose::Rehearsal)?;
                let (machine, others) = last.voters.split_first()?;
                let machine = *machine;
                self.stopped.extend(others);
                self.take_over(machine);
            }
            Step::Clone => {
                let machines = [vec![RETIRED], self.new_machines(2)].concat();
                self.copy(own, machines, Purpose::Rehearsal);
            }
            Step::Rebuild => {
                // A wipe forgets every takeover, so the operator must wipe the replaced voters too.
                let can_serve = |number: usize| {
                    let voters = self.clusters[number].voters.iter();
                    voters
                        .map(|it| self.disks.get(it) == Some(&number))
                        .collect::<Share>()
                        .is_most()
                };
                let lists = |it: &Cluster| it.members().any(|machine| voters.contains(&machine));
                let mut others = self.clusters.iter().enumerate().filter(|(it, _)| *it != own);
                require(
                    !others.any(|(number, it)| lists(it) && !it.is_fenced && can_serve(number)),
                )?;
                self.disks.retain(|_, disk| *disk != own);
                self.bootstrap(voters, Purpose::Real);
            }
            Step::WipeFounders { is_used } => {
                require(voters.len() == 5 && intact.len() == 5)?;
                self.bootstrap(voters[..3].to_vec(), Purpose::Accident);
                self.clusters.last_mut()?.is_used = is_used;
            }
        }
        self.steps.push(step);
        Some(())
    }

    fn decision_at(&self, machine: Machine, own: usize, other: usize) -> Decision {
        let (ours, theirs) = (&self.clusters[own], &self.clusters[other]);
        let is_up = self.disks.keys().any(|it| self.runs(*it) == Some(other));
        let claims = |machine: Machine| is_up && theirs.members().any(|it| it == machine);
        let has_lost_member = ours.members().any(|it| self.runs(it) == Some(other));
        let linked: Share = ours.voters.iter().map(|it| self.runs(*it) == Some(own)).collect();
        let member = Member {
            name: NAME,
            claim: if claims(machine) { Claim::Admitted } else { Claim::None },
            claimed_voters: ours.voters.iter().map(|it| claims(*it)).collect(),
            has_lost_member,
            is_listed: has_lost_member && !linked.is_most(),
            is_alone: ours.voters.len() == 1,
            is_unused: !ours.is_used,
            unfenced_from: Lineage::ZERO,
            standing: match theirs.is_fenced {
                true => Standing::Fenced,
                false if self.is_serving(other) => Standing::Serving,
                false => Standing::Unavailable,
            },
        };
        decide(Party::Member(member), &ours.ancestry, &theirs.ancestry)
    }

    /// Lets the nodes meet. Those that yield at the same moment all do.
    fn settle(&mut self) {
        self.decisions.clear();
        for _ in 0..2 {
            let running = self.disks.keys().filter_map(|it| Some((*it, self.runs(*it)?)));
            let decisions = running.filter_map(|(machine, own)| {
                let others = (0..self.clusters.len()).filter(|other| *other != own);
                Some((machine, others.map(|other| self.decision_at(machine, own, other)).max()?))
            });
            self.decisions = decisions.collect();
            for (machine, _) in self.decisions.iter().filter(|it| *it.1 == Decision::Yield) {
                self.clusters[self.disks[machine]].is_fenced = true;
            }
        }
    }

    /// The clusters that a proxy would move to from `own`, or start with.
    fn choices(&self, own: Option<usize>) -> Vec<usize> {
        let known = own.map(|it| &self.clusters[it]);
        let discovered = known.into_iter().flat_map(Cluster::members);
        let seeds: BTreeSet<Machine> = (0..=RETIRED).chain(discovered).collect();
        let seen = || seeds.iter().filter_map(|it| self.runs(*it)).chain(own);
        let replaces = |other: usize, number: usize| {
            is_replaced(
                &self.clusters[number].ancestry,
                &self.clusters[other].ancestry,
                Lineage::ZERO,
            )
        };
        let is_current = |number: &usize| !seen().any(|other| replaces(other, *number));
        if own.filter(is_current).is_some_and(|it| self.is_serving(it)) {
            return Vec::new();
        }
        let addresses = known.map_or(Vec::from_iter(seeds.clone()), |it| it.voters.clone());
        let ancestry = known.map(|it| it.ancestry.clone()).unwrap_or_default();
        let serving = seeds.iter().filter_map(|it| self.serves(*it)).filter(is_current);
        let is_chosen = |other: &usize| {
            let counted = addresses
                .iter()
                .filter(|it| !self.runs(**it).is_some_and(|old| replaces(*other, old)));
            let voters = counted.map(|it| self.serves(*it) == Some(*other)).collect();
            let party = Party::Client { voters, unfenced_from: Lineage::ZERO };
            decide(party, &ancestry, &self.clusters[*other].ancestry) == Decision::Follow
        };
        serving.filter(is_chosen).collect()
    }

    fn check(&mut self) {
        let (own, steps) = (self.production, &self.steps);
        let production = &self.clusters[own];
        assert!(!production.is_fenced, "production-serves: {steps:?}");
        assert_eq!(self.has_majority(own), self.is_serving(own), "production-serves: {steps:?}");
        for machine in production.members() {
            let Some(other) = self.serves(machine).filter(|it| *it != own) else { continue };
            assert!(!self.is_serving(own), "one-history: machine {machine} after {steps:?}");
            if self.clusters[other].purpose == Purpose::Accident
                && self.disks.keys().any(|it| self.runs(*it) == Some(own))
            {
                let is_reported = self.decisions[&machine] == Decision::Report;
                assert!(is_reported && self.clusters[other].is_used, "one-history: {steps:?}");
            }
        }
        for (number, other) in self.clusters.iter().enumerate().filter(|(it, _)| *it != own) {
            let has_met = other.members().any(|it| self.serves(it) == Some(own));
            let is_related = other.purpose == Purpose::Real
                && production.ancestry.lineages().contains(&other.ancestry.own());
            assert!(!(has_met && is_related && self.is_serving(number)), "one-history: {steps:?}");
            let party = Party::Empty { is_expected: false, is_in_doubt: true };
            let joins = decide(party, &Ancestry::default(), &other.ancestry) == Decision::Follow;
            assert!(!joins || other.purpose != Purpose::Rehearsal, "no-rehearsal: {steps:?}");
        }
        let moves = self.choices(Some(self.followed));
        for chosen in moves.iter().chain(&self.choices(None)) {
            assert_ne!(
                self.clusters[*chosen].purpose,
                Purpose::Rehearsal,
                "no-rehearsal: {steps:?}"
            );
        }
        self.followed = moves.first().copied().unwrap_or(self.followed);
    }
}

fn explore(world: &World, steps: &[Step], outcomes: &mut BTreeMap<Decision, usize>) {
    for step in steps {
        let mut next = world.clone();
        if next.take(*step).is_some() {
            next.settle();
            next.check();
            let followed = (next.followed != world.followed).then_some(Decision::Follow);
            next.decisions
                .values()
                .copied()
                .chain(followed)
                .for_each(|it| *outcomes.entry(it).or_default() += 1);
            if next.steps.len() < DEPTH {
                explore(&next, steps, outcomes);
            }
        }
    }
}

#[test]
fn no_short_sequence_of_procedures_mistakes_one_cluster_for_another() {
    let mut steps = vec![
        Step::StopVoters,
        Step::StartOne,
        Step::StartAll,
        Step::TakeOver,
        Step::Grow,
        Step::Replace,
        Step::RestoreInPlace,
        Step::RehearseTakeover,
        Step::Clone,
        Step::Rebuild,
        Step::WipeFounders { is_used: false },
        Step::WipeFounders { is_used: true },
    ];
    for site in [Site::Retired, Site::Member, Site::MemberAndOthers] {
        steps.extend([Backup::Latest, Backup::First].map(|backup| Step::Rehearse(site, backup)));
    }
    let mut outcomes = BTreeMap::new();
    explore(&World::new(), &steps, &mut outcomes);
    assert_eq!(outcomes.len(), 5, "every decision is reached: {outcomes:?}");
}
