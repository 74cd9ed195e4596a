//! SQL tables as typed tables of the cluster, and a transaction's changes to them.

mod catalog;
mod definition;
mod json;
mod lookup;
mod padding;
mod ranges;
mod relation;
mod workspace;

pub(crate) use self::catalog::{Catalog, Names};
pub(crate) use self::definition::{Column, Definition};
pub(crate) use self::lookup::distinct;
pub(crate) use self::ranges::Selection;
pub(crate) use self::relation::Relation;
pub(crate) use self::workspace::Workspace;

/// The values of a key's columns, or of its first ones.
pub(crate) type Key = Vec<crate::value::Value>;
