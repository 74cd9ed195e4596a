//! The archiver: a client of the cluster that copies its history to the bucket.
//!
//! ```text
//! on duty --> check owner, history  --> claim a term --.
//!   .--------------------------------------------------'
//!   v
//! capture ---span full, or interval over--> commit --> one step of maintenance --> capture
//! ```
//!
//! It only reads from the cluster, so commits and trims never wait for it.

use core::time::Duration;
use std::rc::Rc;

use client::handle::SessionHandle;

use crate::upkeep::{Upkeep, UpkeepState};
use crate::write::{Context, Settings, Term};
use crate::{ErrorKind, Reader, Result, Runtime, hold};

/// Copies a cluster's history to its archive.
pub struct Archiver {
    cx: Context,
    term: Option<Term>,
    holds: Vec<String>,
    /// Both are created on first use. A shell may take the upkeep, to run it beside the steps.
    upkeep_state: Option<Rc<UpkeepState>>,
    upkeep: Option<Upkeep>,
}

impl Archiver {
    /// An archiver of the session's cluster, to the reader's bucket.
    #[must_use]
    pub const fn new(
        session: SessionHandle,
        reader: Reader,
        runtime: Rc<dyn Runtime>,
        settings: Settings,
    ) -> Self {
        let cx = Context { session, reader, runtime, settings };
        Self { cx, term: None, holds: Vec::new(), upkeep_state: None, upkeep: None }
    }

    /// Takes over if it has not, and does a bounded amount of work. Returns how long to pause before the next
    /// step. After an error, call it again a while later.
    pub async fn step(&mut self) -> Result<Duration> {
        match self.step_in_term().await {
            Ok(pause) => match &mut self.upkeep {
                Some(upkeep) => Ok(upkeep.step().await?.min(pause)),
                None => Ok(pause),
            },
            Err(error) => {
                self.cx.reader.note_damage(&error);
                if matches!(error.kind, ErrorKind::Fenced | ErrorKind::Diverged) {
                    self.resign();
                }
                if error.kind == ErrorKind::Diverged {
                    hold::hold_diverged(&self.cx.reader).await?;
                }
                Err(error)
            }
        }
    }

    /// The names of the holds that keep it from deleting objects.
    #[must_use]
    pub fn holds(&self) -> &[String] {
        &self.holds
    }

    /// Ends its term, because another node is on duty. That node pulls the uncommitted blocks again.
    pub fn resign(&mut self) {
        self.term = None;
        self.holds.clear();
        self.upkeep_state().term.set(None);
    }

    async fn step_in_term(&mut self) -> Result<Duration> {
        let state = self.upkeep_state();
        // It is taken, so that a step that is cancelled ends the term.
        let mut term = match self.term.take() {
            Some(term) => term,
            None => {
                let term = Term::take_over(&self.cx).await?;
                state.position.set(term.writer.upkeep);
                state.term.set(Some(term.writer.snapshot().manifest.term));
                term
            }
        };
        term.writer.upkeep = state.position.get();
        let result = match term.step(&self.cx).await {
            Err(error) if error.kind == ErrorKind::Missing => {
                Err(term.writer.unless_fenced(error).await)
            }
            result => result,
        };
        self.holds.clone_from(&state.holds.borrow());
        self.term = Some(term);
        result
    }

    fn upkeep_state(&mut self) -> Rc<UpkeepState> {
        let create = || {
            let state = Rc::default();
            self.upkeep = Some(Upkeep::new(self.cx.clone(), Rc::clone(&state)));
            state
        };
        self.upkeep_state.get_or_insert_with(create).clone()
    }
}

impl Upkeep {
    /// Takes this work out of [`Archiver::step`], so that it cannot delay a commit.
    ///
    /// # Panics
    /// If it was taken before.
    pub fn take_from(archiver: &mut Archiver) -> Self {
        archiver.upkeep_state();
        archiver.upkeep.take().expect("an archiver has one")
    }
}
