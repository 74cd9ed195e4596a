//! A stream on the command line: a name, an id such as `s17`, or explicitly `name:s17` or `id:17`.
//!
//! `s17` is also a valid name, and no name has a colon.

use std::collections::BTreeMap;

use anyhow::Result;
use client::async_client::Client;
use common::catalog::{AUDIT, Catalog};
use common::internal::Selector;
use common::{Code, StreamId};

/// What an argument can mean.
#[derive(Clone, Copy, Debug)]
pub struct StreamArgument<'a> {
    /// The argument as a name.
    pub name: Option<&'a str>,
    /// The argument as an id.
    pub id: Option<StreamId>,
}

/// Arguments such as `s17` that have turned out to be ids. A script then pays for one lookup, not one a line.
#[derive(Default, Debug)]
pub struct CheckedIds(BTreeMap<String, StreamId>);

/// The stream of a name or an id.
///
/// # Errors
/// [`Code::UnknownStream`] for an unknown name, and [`Code::BadName`] if it could mean two streams.
pub async fn find_stream(client: &Client, name: &str) -> Result<StreamId> {
    let argument = StreamArgument::parse(name);
    let found = match (argument.name, argument.id) {
        (None, id) => id,
        (Some(name), None) => {
            client.find_stream(name).await?.or((name == AUDIT).then_some(StreamId::AUDIT))
        }
        (Some(name), Some(id)) => {
            let selectors = vec![Selector::Name(name.to_owned()), Selector::Id(id)];
            argument.find_in(&client.handle().look_up(selectors).await?)?
        }
    };
    Ok(found.ok_or_else(|| argument.unknown())?)
}

impl CheckedIds {
    /// As [`find_stream`].
    pub async fn find(&mut self, client: &Client, given: &str) -> Result<StreamId> {
        if let Some(id) = self.0.get(given) {
            return Ok(*id);
        }
        let stream = find_stream(client, given).await?;
        let argument = StreamArgument::parse(given);
        // A stream that is named like its own id can be created again, with another id.
        if let Some(name) = argument.name
            && argument.id == Some(stream)
            && client.find_stream(name).await?.is_none()
        {
            self.0.insert(given.to_owned(), stream);
        }
        Ok(stream)
    }
}

impl<'a> StreamArgument<'a> {
    /// Any text that is not an id is a name.
    #[must_use]
    pub fn parse(text: &'a str) -> Self {
        let id_after = |prefix: &str| text.strip_prefix(prefix)?.parse().ok().map(StreamId);
        match id_after("id:").or_else(|| id_after("id:s")) {
            Some(id) => Self { name: None, id: Some(id) },
            None => Self { name: Some(Self::shown(text)), id: id_after("s") },
        }
    }

    /// The argument without `name:`.
    #[must_use]
    pub fn shown(text: &str) -> &str {
        text.strip_prefix("name:").unwrap_or(text)
    }

    /// Like [`Self::choose`], among the live streams of a catalog.
    pub fn find_in(self, catalog: &Catalog) -> Result<Option<StreamId>, client::Error> {
        let named = self.name.and_then(|name| catalog.find(name));
        self.choose(named, self.id.and_then(|id| catalog.name(id)))
    }

    /// Chooses between the stream that has this name and the stream that has this id.
    ///
    /// # Errors
    /// [`Code::BadName`] if they are two user streams.
    pub fn choose(
        self,
        named: Option<StreamId>,
        name_of_id: Option<&str>,
    ) -> Result<Option<StreamId>, client::Error> {
        if let Some((name, named)) = self.name.zip(named)
            && let Some((id, other)) = self.id.zip(name_of_id)
            && id != named
            && !id.is_system()
        {
            let detail = format!(
                "{name:?} is both a stream's name and the id of {other:?}; write name:{name} or id:{}",
                id.0
            );
            return Err(client::Error::new(Code::BadName, detail));
        }
        Ok(named.or(self.id))
    }

    /// The error for a name that no stream has.
    pub fn unknown(self) -> client::Error {
        let name = self.name.unwrap_or_default();
        client::Error::new(Code::UnknownStream, format!("no stream is named {name:?}"))
    }
}
