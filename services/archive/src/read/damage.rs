//! Checks objects, and remembers those that are missing or damaged until they are whole again.

use common::{StreamId, Version};
use futures_util::future::try_join_all;

use super::findings::{Checked, Depth, Findings};
use super::{ATTEMPTS_MAX, Reader};
use crate::format::index::Span;
use crate::snapshot::Snapshot;
use crate::{Error, Result};

/// Beyond this number the oldest findings are forgotten, and the scrub finds them again.
const FINDINGS_MAX: usize = 64;

impl Reader {
    /// Checks the next spans in `(after, through]` concurrently, and returns consecutive results.
    pub(crate) async fn check_several(
        &self,
        after: Version,
        through: Version,
    ) -> Result<Vec<Checked>> {
        // A lost page is reported by the first check.
        let spans = self.next_spans(&self.snapshot(), after, &|_| true).await.unwrap_or_default();
        let mut starts = vec![after];
        starts.extend(spans.windows(2).map(|pair| pair[0].through()));
        starts.retain(|start| *start < through);
        let checks = starts.iter().map(|start| self.check_next(*start, Depth::Blocks));
        let mut results = Vec::<Checked>::new();
        for (checked, start) in try_join_all(checks).await?.into_iter().zip(starts) {
            // A newer manifest may have other spans.
            if start == results.last().map_or(after, |last| last.through) {
                results.extend(checked);
            }
        }
        Ok(results)
    }

    /// Checks the first span that ends above `after`, and notes its damage. `None` if there is none.
    pub(crate) async fn check_next(&self, after: Version, depth: Depth) -> Result<Option<Checked>> {
        let mut snapshot = self.snapshot();
        let mut earlier = None;
        for _ in 0..ATTEMPTS_MAX {
            let checked = match snapshot.index.next(self, after).await {
                Ok(Some(span)) => self.check_span(&snapshot, &span, depth).await?,
                Ok(None) => return Ok(None),
                Err(error) => {
                    let through = error.damaged_scope()?.through;
                    Checked { through, damage: vec![error], ..Checked::default() }
                }
            };
            if checked.damage.is_empty() || earlier.as_ref() == Some(&checked) {
                checked.damage.iter().for_each(|error| self.note_damage(error));
                return Ok(Some(checked));
            }
            // A newer manifest may have replaced the object.
            earlier = Some(checked);
            snapshot = self.refresh_snapshot().await?;
        }
        Err(Error::outpaced())
    }

    /// Forgets the findings that are repaired, up to the first one that is not, and fails with that.
    pub(crate) async fn recheck_damage(&self) -> Result<()> {
        for version in self.damaged_versions() {
            let checked = self.check_next(version.minus_saturating(1), Depth::Blocks).await?;
            self.forget_damage(version);
            let damage = checked.unwrap_or_default().damage;
            damage.iter().for_each(|error| self.note_damage(error));
            damage.into_iter().next().map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    pub(crate) fn note_damage(&self, error: &Error) {
        let Findings(findings) = &mut *self.0.findings.borrow_mut();
        if error.is_damage() && findings.iter().all(|known| known.scope != error.scope) {
            findings.push_back(error.clone());
            findings.drain(..findings.len().saturating_sub(FINDINGS_MAX));
        }
    }

    pub(crate) fn forget_damage(&self, version: Version) {
        let is_other =
            |error: &Error| error.scope.as_ref().is_some_and(|scope| scope.through != version);
        self.0.findings.borrow_mut().0.retain(is_other);
    }

    /// The last version of each finding.
    pub(crate) fn damaged_versions(&self) -> Vec<Version> {
        self.0
            .findings
            .borrow()
            .0
            .iter()
            .flat_map(|error| &error.scope)
            .map(|scope| scope.through)
            .collect()
    }

    pub(crate) fn first_damage(&self) -> Option<Error> {
        self.0.findings.borrow().0.front().cloned()
    }

    pub(super) fn has_damage(&self, stream: StreamId, after: Version, through: Version) -> bool {
        let findings = self.0.findings.borrow();
        let mut scopes = findings.0.iter().flat_map(|error| &error.scope);
        scopes.any(|scope| scope.may_have(stream, after, through))
    }

    async fn check_span(&self, snapshot: &Snapshot, span: &Span, depth: Depth) -> Result<Checked> {
        let uncached = self.uncached();
        let range = |stream| match depth {
            Depth::Directory => (Version::ZERO, Version::ZERO),
            Depth::Blocks => snapshot.kept_range(stream),
        };
        let mut damage = Vec::new();
        for row in &span.objects {
            damage.extend(uncached.object(snapshot, row).scan(&range).await?.whole().err());
        }
        let summary = &span.summary;
        Ok(Checked {
            through: span.through(),
            objects: summary.objects,
            bytes: summary.bytes,
            damage,
        })
    }
}
