//! Keeps recent idempotency ids by owner, so that one principal neither sees nor evicts the ids of another.
//!
//! Applications' ids have a separate limit. When a limit is exceeded, the owner with the most ids loses its
//! oldest ones.

use std::collections::BTreeMap;

use common::{IdScope, IdempotencyId, Knobs, Version};

use super::known::KnownIds;

#[derive(Clone, Debug, Default)]
pub(super) struct Scopes(BTreeMap<IdScope, Scope>);

#[derive(Clone, Debug, Default)]
struct Scope {
    known: KnownIds,
    /// Ids at or below this version were evicted before they expired.
    evicted_through: Version,
}

impl Scopes {
    pub(super) fn len(&self) -> usize {
        self.0.values().map(|scope| scope.known.len()).sum()
    }

    /// Adds the ids of a version, and evicts old ids to stay within the limits.
    pub(super) fn enter(
        &mut self,
        knobs: &Knobs,
        version: Version,
        ids: &BTreeMap<IdScope, Vec<IdempotencyId>>,
    ) {
        for (scope, ids) in ids {
            self.0.entry(*scope).or_default().known.enter(version, ids);
        }
        self.evict(false, knobs.ids_max);
        self.evict(true, knobs.application_ids_max);
    }

    /// The newest version at or below `through` that has the id.
    pub(super) fn find(
        &self,
        asker: IdScope,
        id: IdempotencyId,
        through: Version,
    ) -> Option<Version> {
        self.seen_by(asker).filter_map(|scope| scope.known.find(id, through)).max()
    }

    /// The version through which ids were evicted from the scope in which `asker` stores this id. Principal
    /// 0, which a node without the policy uses, matches any principal.
    pub(super) fn evicted_through(&self, asker: IdScope) -> Version {
        let is_own =
            |scope: &IdScope| asker.sees(*scope) && scope.is_application == asker.is_application;
        let own = self.0.iter().filter(|(scope, _)| is_own(scope));
        own.map(|(_, scope)| scope.evicted_through).max().unwrap_or_default()
    }

    /// Removes the ids at or below `version`, which have expired.
    pub(super) fn expire_through(&mut self, version: Version) {
        self.0.retain(|_, scope| {
            while scope.known.first().is_some_and(|first| first <= version) {
                scope.known.forget_first();
            }
            scope.known.len() > 0 || scope.evicted_through > version
        });
    }

    /// Forgets the ids above `version`, whose versions were dropped from the log.
    pub(super) fn drop_above(&mut self, version: Version) {
        self.0.values_mut().for_each(|scope| scope.known.drop_above(version));
    }

    pub(super) fn check(&self) {
        self.0.values().for_each(|scope| scope.known.check());
    }

    fn seen_by(&self, asker: IdScope) -> impl Iterator<Item = &Scope> {
        self.0.iter().filter(move |(scope, _)| asker.sees(**scope)).map(|(_, scope)| scope)
    }

    fn evict(&mut self, is_application: bool, count_max: u64) {
        loop {
            let limited = self.0.iter_mut().filter(|(of, _)| of.is_application == is_application);
            let mut count = 0;
            let counted =
                limited.map(|(_, scope)| scope).inspect(|scope| count += scope.known.len());
            let largest = counted.max_by_key(|scope| scope.known.len());
            let Some(largest) = largest.filter(|_| count as u64 > count_max) else { return };
            let version = largest.known.forget_first().expect("it has ids");
            largest.evicted_through = largest.evicted_through.max(version);
        }
    }
}
