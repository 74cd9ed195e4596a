//! Stream deletion in the async client.

use common::StreamId;

use super::retention::done;
use super::{Client, expect_response};
use crate::Error;
use crate::session::{Response, Session};

impl Client {
    /// Deletes one stream.
    ///
    /// # Errors
    /// As [`Client::delete_streams`].
    pub async fn delete_stream(&self, stream: StreamId) -> Result<(), Error> {
        self.delete_streams(vec![stream]).await
    }

    /// Deletes up to 4,096 streams and their snapshot streams atomically, whatever cursors they have. On
    /// return their names are free and every proxy refuses writes. The data is trimmed in the background.
    ///
    /// # Errors
    /// [`UnknownStream`](common::Code::UnknownStream) if one is not live; nothing is deleted then.
    pub async fn delete_streams(&self, streams: Vec<StreamId>) -> Result<(), Error> {
        done(&self.call(move |session, cx, call| session.delete_streams(cx, call, streams)).await?)
    }

    /// The deleted streams with their former names, by id.
    ///
    /// # Errors
    /// If the catalog cannot be read in time.
    pub async fn list_deleted_streams(&self) -> Result<Vec<(String, StreamId)>, Error> {
        expect_response!(self.call(Session::list_deleted_streams).await?, Response::Streams)
    }
}
