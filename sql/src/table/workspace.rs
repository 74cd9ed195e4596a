//! The tables that a transaction has used, created and dropped. Nothing leaves it before the commit.

use std::collections::{BTreeMap, BTreeSet};

use millrace_client::{Table, Transaction};

use super::{Catalog, Definition, Relation};
use crate::error::{Error, Result, check_limit, fail, unsupported};
use crate::limits::TRANSACTION_BYTES_MAX;
use crate::runtime::Instant;

#[derive(Clone, Default)]
pub(crate) struct Workspace {
    relations: BTreeMap<String, Relation>,
    dropped: BTreeMap<String, Table>,
    /// The read version is from no earlier time.
    first_use: Option<Instant>,
}

impl Workspace {
    pub(crate) async fn find(
        &mut self,
        catalog: &Catalog,
        name: &str,
    ) -> Result<Option<&mut Relation>> {
        if !self.relations.contains_key(name)
            && !self.dropped.contains_key(name)
            && let Some(entry) = catalog.find(name).await?
        {
            // At a version before its creation, it would seem empty.
            if *self.first_use.get_or_insert_with(Instant::now) < entry.first_seen {
                return Err(Error::outdated(name));
            }
            self.relations
                .insert(name.into(), Relation::new(entry.definition.clone(), Some(entry)));
        }
        Ok(self.relations.get_mut(name))
    }

    pub(crate) async fn open(&mut self, catalog: &Catalog, name: &str) -> Result<&mut Relation> {
        match self.find(catalog, name).await? {
            Some(relation) => Ok(relation),
            None if name.starts_with("pg_") => unsupported(format!("the system catalog {name}")),
            None => fail!("42P01", "relation \"{name}\" does not exist"),
        }
    }

    pub(crate) async fn open_to_write(
        &mut self,
        catalog: &Catalog,
        name: &str,
    ) -> Result<&mut Relation> {
        let relation = self.open(catalog, name).await?;
        if let Some(source) = &relation.definition.schema.source {
            fail!("42809", "only the source \"{source}\" changes \"{name}\"");
        }
        Ok(relation)
    }

    /// A copy for describing a statement, which reads no rows.
    pub(crate) fn detached(&self) -> Self {
        Self { first_use: None, ..self.clone() }
    }

    pub(crate) fn roll_back_to(&mut self, earlier: &Self) {
        *self = Self { first_use: self.first_use, ..earlier.clone() };
    }

    /// Keeps only the definitions, for describing statements.
    pub(crate) fn forget_rows(&mut self) {
        for relation in self.relations.values_mut() {
            *relation = Relation::new(relation.definition.clone(), relation.stored.take());
        }
    }

    pub(crate) fn create(&mut self, table: Definition) -> &mut Relation {
        self.relations
            .entry(table.name.clone())
            .insert_entry(Relation::new(table.into(), None))
            .into_mut()
    }

    /// The table must have been opened.
    pub(crate) fn remove(&mut self, name: &str) {
        if let Some(entry) = self.relations.remove(name).and_then(|of| of.stored) {
            self.dropped.insert(name.into(), entry.table);
        }
    }

    pub(crate) async fn table_names(&self, catalog: &Catalog) -> Result<BTreeSet<String>> {
        let stored = catalog.typed_tables().await?.into_iter().map(|of| of.name().to_owned());
        Ok(stored
            .filter(|name| !self.dropped.contains_key(name))
            .chain(self.relations.keys().cloned())
            .collect())
    }

    pub(crate) fn check_size(&self) -> Result<()> {
        let bytes = self.relations.values().map(|of| of.written_bytes).sum();
        check_limit("bytes that a transaction writes", bytes, TRANSACTION_BYTES_MAX)
    }

    pub(crate) fn total_bytes(&self) -> usize {
        self.relations.values().map(|of| of.total_bytes).sum()
    }

    pub(crate) fn is_changed(&self) -> bool {
        !self.dropped.is_empty() || self.relations.values().any(Relation::is_changed)
    }

    pub(crate) fn outdates_definitions(&self) -> bool {
        !self.dropped.is_empty() || self.relations.values().any(Relation::is_altered)
    }

    /// Adds the changes to the cluster's transaction.
    pub(crate) async fn apply(&self, tx: &Transaction) -> Result<()> {
        for table in self.dropped.values() {
            Box::pin(tx.delete_table(table)).await.map_err(|of| Error::of_ddl(table.name(), of))?;
        }
        for relation in self.relations.values() {
            relation.apply(tx).await?;
        }
        Ok(())
    }
}
