//! Pull: a subscription's batches as responses of bounded size, with tokens to resume from.
//!
//! A token has a version and the id of its log. Two more numbers reveal a later deletion: an id
//! that none of its streams exceeds, deleted ones included, and the count of those that exist.
//! While the pull is partial, it also has a hash of where its streams started: the pull is then opened as at
//! first, and skips what it has delivered. A version from before a salvage is followed by `~` and the
//! salvage's version, if the pull has begun after it.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::internal::LatestSalvage;
use common::catalog::Kind;
use common::internal::{LOOKUP_STREAMS_MAX, Selector};
use common::retention::Expiry;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use millrace_client::gateway::incomplete_topics;
use millrace_client::{
    Code, Database, Delivered, Error, Result, Schema, Start, StreamId, SubscribeOptions,
    Subscription, Version,
};
use prost::Message;

use crate::key_filter::KeyFilter;
use crate::records::encode_record;
use crate::streams::describe;
use crate::v1::{self, PullRequest, PullResponse};
use crate::{Caller, Gateway, Permission, malformed};

/// A response ends with the record that exceeds this size, or its share of a small memory budget.
pub(crate) const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// While a pull skips records, clients must not take its node for dead.
const SKIP_SILENCE_MAX: Duration = Duration::from_secs(1);
const DEFAULT_WATERMARK_MS: u32 = 1000;
/// How often a pull that follows looks for new partitions of its topics.
const TOPIC_CHECK_INTERVAL: Duration = Duration::from_secs(5);

struct Pull {
    db: Database,
    caller: Arc<dyn Caller>,
    subscription: Subscription,
    names: BTreeMap<StreamId, String>,
    /// The end of the current version reports them.
    deleted: BTreeMap<StreamId, String>,
    prefix: Option<String>,
    keys: Option<KeyFilter>,
    /// The end of the current version reports them.
    schemas: BTreeMap<StreamId, Arc<Schema>>,
    is_unfinished: bool,
    reported_topics: BTreeSet<String>,
    next_topic_check: Duration,
    /// Zero while the cluster has no stream.
    log_id: u64,
    /// Of all streams when a pull by prefix was opened, and of its deleted ones.
    highest_id: u64,
    starts_hash: u64,
    /// See [`LatestSalvage::through`]. Zero without tables.
    salvaged: Version,
    last: Version,
    /// The version that is being sent, with its commit time and the rest of its records.
    version: Version,
    commit_time_us: i64,
    records: std::vec::IntoIter<Delivered>,
}

#[derive(Clone, Copy)]
struct Token {
    version: Version,
    log_id: u64,
    highest_id: u64,
    stream_count: u64,
    starts_hash: Option<u64>,
    salvaged: Version,
}

impl Gateway {
    pub async fn pull(
        &self,
        caller: Arc<dyn Caller>,
        request: PullRequest,
    ) -> Result<BoxStream<'static, Result<PullResponse>>> {
        let consumer = Some(request.consumer.as_str()).filter(|name| !name.is_empty());
        authorize(&*caller, &request, consumer)?;
        let keys = KeyFilter::of(&request)?;
        let token = parse_token(&request.resume_token)?;
        let log_id = read_log_id(&self.db).await?;
        if token.is_some_and(|token| ![0, log_id].contains(&token.log_id)) {
            return Err(malformed("resume_token is from another cluster"));
        }
        // Before the listing, which then has all other streams with lower ids.
        let mut highest_id = 0;
        if request.prefix.is_some() {
            let catalog =
                self.db.retrying(|| self.db.session().look_up(vec![Selector::Last])).await?;
            highest_id = catalog.last_id().map_or(0, |id| id.0);
        }
        let start = match (token, request.after, request.newest) {
            (_, Some(_), true) => return Err(malformed("after cannot be combined with newest")),
            (Some(Token { version, starts_hash: None, .. }), ..) => Start::After(version),
            (_, Some(version), _) => Start::After(Version(version)),
            (.., true) if consumer.is_none() => Start::After(self.db.latest_version().await?),
            (.., true) => Start::Newest,
            _ => Start::Oldest,
        };
        // Without `follow`, a watermark finds the end.
        let ms =
            if request.follow { request.watermark_ms.unwrap_or(DEFAULT_WATERMARK_MS) } else { 0 };
        // A token reveals every deletion since it was issued. After a whole version, the subscription can
        // tell which of them have lost records.
        let is_whole = |token: &Token| token.starts_hash.is_none() && token.version > Version::ZERO;
        let strict_token =
            token.filter(|token| !(request.continue_after_deletions && is_whole(token)));
        let options = SubscribeOptions::new()
            .start(start)
            .watermarks(Duration::from_millis(ms.into()))
            .skip_deleted_through(Version(request.skip_deleted_through))
            // A cursor on a listed stream would say that its consumer has accepted a replacement.
            .trust_deletions(
                strict_token.is_some() && (consumer.is_none() || request.prefix.is_some()),
            )
            .refuse_new_cursors(consumer.and_then(|name| caller.admit_cursors(name).err()));
        let options = match request.lease_ms {
            None => options,
            Some(0) => options.end_leases(),
            Some(ms) => options.lease_of_new_cursors(ms, Expiry::Drop),
        };
        let options = request.prefix.iter().fold(options, SubscribeOptions::prefix);
        let options = if request.continue_after_deletions {
            options.continue_after_deletions()
        } else {
            options
        };
        let needs_rows = request.with_rows && token.is_none_or(|of| of.starts_hash.is_some());
        let options = if needs_rows { options.with_rows() } else { options };
        let streams = match (consumer, start) {
            (Some(consumer), Start::Oldest | Start::After(_)) if request.prefix.is_none() => {
                let given = if let Start::After(version) = start { version } else { Version::ZERO };
                let after = given.max(Version(request.skip_deleted_through));
                self.db.find_for_consumer(consumer, &request.streams, after).await?
            }
            _ => self.db.find_readable(&request.streams).await?,
        };
        if let (Some(keys), None) = (&keys, &request.prefix) {
            keys.check(&streams)?;
        }
        // Other pulls would have to read the catalog in vain.
        let annotates = request.annotate
            || request.prefix.is_some()
            || streams.iter().any(|of| of.known_schema().is_some());
        let options = if annotates { options.annotate() } else { options };
        let (subscription, starts) =
            self.db.subscribe_read_only(consumer, &Vec::from_iter(&streams), options).await?;
        let count_through =
            |id| subscription.streams().iter().filter(|of| of.id().0 <= id).count() as u64;
        // After the listing, because a stream may have been deleted just before it.
        if let Some(token) = strict_token
            && (count_through(token.highest_id) != token.stream_count
                || self.highest_deleted(&request, token.version).await? > token.highest_id)
        {
            let detail =
                "resume_token is of other streams: one was deleted, or deleted and created again";
            return Err(Error::new(Code::UnknownStream, detail));
        }
        let starts_hash = xxhash_rust::xxh3::xxh3_64(&Vec::from_iter(
            starts.into_iter().flat_map(u64::to_le_bytes),
        ));
        if token.and_then(|token| token.starts_hash).is_some_and(|hash| hash != starts_hash) {
            let detail =
                "the pull was partial, and its snapshots or cursors have changed: start it again";
            return Err(Error::new(Code::Trimmed, detail));
        }
        let salvage = match subscription.streams().iter().any(|of| of.is_table()) {
            true => self.db.retrying(|| LatestSalvage::find(self.db.session())).await?,
            false => LatestSalvage::default(),
        };
        let salvaged = salvage.through;
        // A consumer's cursors tell whether it has started over, as a token does.
        let unchecked = match token {
            Some(token) => (token.salvaged != salvaged).then_some(token.version),
            None => request.after.filter(|_| consumer.is_none() && !request.with_rows).map(Version),
        };
        salvage.check_start(unchecked.unwrap_or_default())?;
        let version = token.map_or(subscription.position(), |token| token.version);
        let latest = self.db.latest_at_least(version.max(subscription.whole_after())).await?;
        let added = subscription.streams().iter().map(describe).collect();
        let topics = self.db.incomplete_topics(&Vec::from_iter(subscription.streams())).await?;
        let names =
            subscription.streams().iter().map(|of| (of.id(), of.name().to_owned())).collect();
        let mut pull = Pull {
            db: self.db.clone(),
            caller,
            is_unfinished: subscription.begins_unfinished(),
            schemas: BTreeMap::new(),
            subscription,
            names,
            deleted: BTreeMap::new(),
            prefix: request.prefix,
            keys,
            reported_topics: BTreeSet::new(),
            next_topic_check: self.db.clock().now() + TOPIC_CHECK_INTERVAL,
            log_id,
            highest_id,
            starts_hash,
            salvaged,
            last: if request.follow { Version::MAX } else { latest },
            version,
            commit_time_us: 0,
            records: Vec::new().into_iter(),
        };
        let mut first = pull.respond(added)?;
        let trimmed = pull.subscription.trimmed_streams();
        first.trimmed_streams = trimmed.iter().map(|id| pull.names[id].clone()).collect();
        first.log_id = Some(log_id);
        first.with_rows = request.with_rows;
        first.lease_ms = request.lease_ms;
        first.warning = pull.subscription.warning().map(str::to_owned);
        first.incomplete_topics = pull.report_once(topics);
        let rest = stream::try_unfold(Box::new(pull), |mut pull| async move {
            let Some(mut response) = pull.next().await? else { return Ok(None) };
            // Clients keep the other fields of a version's last part.
            if !response.more {
                response.incomplete_topics = pull.check_topics().await?;
            }
            Ok(Some((response, pull)))
        });
        Ok(stream::iter([Ok(first)]).chain(rest).boxed())
    }

    async fn highest_deleted(&self, request: &PullRequest, after: Version) -> Result<u64> {
        let Some(prefix) = &request.prefix else { return Ok(0) };
        Ok(self.db.deleted_after(prefix, after).await?.last().map_or(0, |(_, id)| id.0))
    }
}

impl Pull {
    async fn next(&mut self) -> Result<Option<PullResponse>> {
        if self.records.len() > 0 {
            return self.respond(Vec::new()).map(Some);
        }
        let (mut added, began) = (Vec::new(), self.db.clock().now());
        while self.version < self.last {
            let mut batch = self.subscription.next_batch().await?;
            if batch.version > self.last {
                self.version = self.last;
                return self.respond(added).map(Some);
            }
            if self.log_id == 0 {
                self.log_id = read_log_id(&self.db).await?;
            }
            added.extend(self.add_streams(batch.created).await?);
            let is_annotated =
                batch.is_unfinished != self.is_unfinished || !batch.schemas.is_empty();
            self.is_unfinished = batch.is_unfinished;
            for (stream, schema) in batch.schemas {
                self.keys.iter_mut().for_each(|keys| keys.note_schema(stream, &schema));
                self.schemas.insert(stream, schema);
            }
            // Under their name, the last records of a replaced table would pass for the new one's.
            for old in batch.deleted.iter().filter(|id| {
                added.iter().any(|new| new.id != id.0 && self.names.get(id) == Some(&new.name))
            }) {
                batch.records.retain(|found| found.stream != *old);
            }
            batch.deleted.into_iter().for_each(|stream| self.remove_stream(stream));
            if batch.version > self.version {
                let whole_after = self.subscription.whole_after();
                let ends_snapshot = self.version < whole_after && whole_after <= batch.version;
                (self.version, self.commit_time_us) = (batch.version, batch.commit_time.0 as i64);
                let is_watermark = batch.records.is_empty();
                batch
                    .records
                    .retain(|found| self.keys.as_ref().is_none_or(|keys| keys.matches(found)));
                let has_news = is_watermark
                    || ends_snapshot
                    || is_annotated
                    || self.version == self.last
                    || !(batch.records.is_empty() && added.is_empty() && self.deleted.is_empty());
                if has_news {
                    self.hold(batch.records)?;
                    return self.respond(added).map(Some);
                }
            }
            if self.db.clock().now() > began + SKIP_SILENCE_MAX {
                return self.respond(added).map(Some);
            }
        }
        Ok(None)
    }

    fn take_schemas(&mut self) -> Vec<v1::StreamSchema> {
        let schemas = core::mem::take(&mut self.schemas).into_iter().filter_map(|(id, schema)| {
            let schema = Some(crate::schemas::encode(&schema));
            Some(v1::StreamSchema { stream: self.name(id).ok()?.clone(), schema })
        });
        schemas.collect()
    }

    /// A version that takes several responses stays in memory until its consumer has read them.
    fn hold(&mut self, mut records: Vec<Delivered>) -> Result<()> {
        records.shrink_to(2 * records.len());
        let spare_bytes = (records.capacity() - records.len()) * size_of::<Delivered>();
        let bytes = millrace_client::gateway::decoded_bytes(&records) + spare_bytes;
        self.records = records.into_iter();
        self.caller.reserve(if bytes > self.response_bytes_max() { bytes } else { 0 })
    }

    fn response_bytes_max(&self) -> usize {
        self.db.knobs().memory.share(RESPONSE_BYTES_MAX)
    }

    /// They may be deleted by now.
    async fn add_streams(&mut self, created: Vec<(StreamId, String)>) -> Result<Vec<v1::Stream>> {
        let mut added = Vec::new();
        for some in created.chunks(LOOKUP_STREAMS_MAX / 4) {
            let selectors = || some.iter().map(|(id, _)| Selector::Id(*id)).collect();
            let catalog = self.db.retrying(|| self.db.session().look_up(selectors())).await?;
            added.extend(some.iter().map(|(id, name)| {
                let is_table = catalog.kind(*id).or(catalog.deleted_kind(*id)) == Some(Kind::Table);
                v1::Stream { id: id.0, name: name.clone(), is_table }
            }));
        }
        self.names.extend(created);
        Ok(added)
    }

    fn remove_stream(&mut self, stream: StreamId) {
        let Some(name) = self.names.remove(&stream) else { return };
        self.highest_id = self.highest_id.max(stream.0);
        self.deleted.insert(stream, name);
    }

    fn name(&self, stream: StreamId) -> Result<&String> {
        let deleted = || self.deleted.get(&stream);
        let unknown = || Error::new(Code::UnknownStream, format!("stream {stream} was deleted"));
        self.names.get(&stream).or_else(deleted).ok_or_else(unknown)
    }

    /// The topics that have become incomplete since the last check.
    async fn check_topics(&mut self) -> Result<Vec<String>> {
        if self.last < Version::MAX || self.db.clock().now() < self.next_topic_check {
            return Ok(Vec::new());
        }
        // The prefix has all partitions of a topic under it.
        let is_whole = |name: &str| {
            !name.contains('/') && self.prefix.as_ref().is_some_and(|of| name.starts_with(of))
        };
        let names =
            self.names.values().map(|name| &**name).filter(|name| !is_whole(name)).collect();
        let topics = incomplete_topics(self.db.session(), &names).await;
        self.next_topic_check = self.db.clock().now() + TOPIC_CHECK_INTERVAL;
        match topics {
            // A pull outlasts an outage.
            Err(error) if error.is_retryable() => Ok(Vec::new()),
            topics => Ok(self.report_once(topics?)),
        }
    }

    fn report_once(&mut self, mut topics: Vec<String>) -> Vec<String> {
        // The prefix adds a new partition once the pull reaches its creation.
        if let Some(prefix) = &self.prefix {
            topics.retain(|topic| !format!("{topic}/").starts_with(prefix));
        }
        topics.retain(|topic| self.reported_topics.insert(topic.clone()));
        topics
    }

    fn respond(&mut self, added: Vec<v1::Stream>) -> Result<PullResponse> {
        let (mut records, mut bytes, mut checked) = (Vec::new(), 0, None);
        let bytes_max = self.response_bytes_max();
        while bytes <= bytes_max
            && let Some(delivered) = self.records.next()
        {
            let name = self.name(delivered.stream)?;
            // The policy may have been reloaded.
            if checked.replace(delivered.stream) != Some(delivered.stream) {
                self.caller.require(Permission::Read(name))?;
            }
            let record = encode_record(name, delivered);
            bytes += record.encoded_len();
            records.push(record);
        }
        let (version, more) = (self.version.0, self.records.len() > 0);
        if !more {
            self.hold(Vec::new())?;
        }
        let partial = self.version < self.subscription.whole_after();
        let (highest_id, count) =
            (self.names.keys().next_back().map_or(0, |id| id.0), self.names.len());
        let whole =
            format!("{version}.{}.{}.{count}", self.log_id, highest_id.max(self.highest_id));
        let mut resume_token = match (more, partial) {
            (true, _) => String::new(),
            (false, true) => format!("{whole}.{}", self.starts_hash),
            (false, false) => whole,
        };
        if !more && (Version(1)..=self.salvaged).contains(&self.version) {
            resume_token += &format!("~{}", self.salvaged.0);
        }
        Ok(PullResponse {
            version,
            commit_time_us: self.commit_time_us,
            records,
            more,
            partial,
            resume_token,
            added,
            unfinished: self.is_unfinished,
            schemas: if more { Vec::new() } else { self.take_schemas() },
            deleted_streams: if more {
                Vec::new()
            } else {
                core::mem::take(&mut self.deleted).into_values().collect()
            },
            done: Some(!more && self.version >= self.last),
            ..PullResponse::default()
        })
    }
}

async fn read_log_id(db: &Database) -> Result<u64> {
    Ok(db.retrying(|| db.session().log_id()).await?.unwrap_or(0))
}

fn authorize(caller: &dyn Caller, request: &PullRequest, consumer: Option<&str>) -> Result<()> {
    if let Some(prefix) = &request.prefix {
        caller.require(Permission::ReadPrefix(prefix))?;
        consumer.map_or(Ok(()), |name| caller.require(Permission::Cursor(name)))?;
    }
    request.streams.iter().try_for_each(|stream| match consumer {
        Some(consumer) => caller.require_cursor(consumer, stream),
        None => caller.require(Permission::Read(stream)),
    })
}

fn parse_token(token: &str) -> Result<Option<Token>> {
    let (rest, salvaged) = token.split_once('~').unwrap_or((token, "0"));
    let parts = [salvaged].into_iter().chain(rest.splitn(5, '.'));
    let numbers: Option<Vec<u64>> = parts.map(|part| part.parse().ok()).collect();
    match numbers.as_deref() {
        _ if token.is_empty() => Ok(None),
        Some(&[salvaged, version, log_id, highest_id, stream_count, ref hash @ ..]) => {
            Ok(Some(Token {
                version: Version(version),
                log_id,
                highest_id,
                stream_count,
                starts_hash: hash.first().copied(),
                salvaged: Version(salvaged),
            }))
        }
        _ => Err(malformed("resume_token is not from a pull")),
    }
}
