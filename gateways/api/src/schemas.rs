//! Schemas in the API's form, and SetSchema.

use millrace_client::{Column, Result, Schema};

use crate::{Caller, Gateway, Permission, malformed, v1};

impl Gateway {
    pub async fn set_schema(
        &self,
        caller: &dyn Caller,
        request: v1::SetSchemaRequest,
    ) -> Result<v1::Empty> {
        caller.require(Permission::Admin(&request.name))?;
        let schema = decode(request.schema.ok_or_else(|| malformed("schema is missing"))?);
        let stream = self.db.find(&request.name).await?;
        self.db.set_schema(&stream, &schema).await.map_err(crate::streams::unknown_if_transient)?;
        Ok(v1::Empty {})
    }
}

pub(crate) fn decode(schema: v1::Schema) -> Schema {
    let columns = schema.columns.into_iter().map(|given| {
        let mut column = Column::new(given.name, given.r#type.into());
        column.not_null = given.not_null;
        column
    });
    Schema::new(columns.collect(), schema.key)
}

pub(crate) fn encode(schema: &Schema) -> v1::Schema {
    let columns = schema.columns.iter().map(|column| v1::Column {
        name: column.name.clone(),
        r#type: column.data_type.to_string(),
        not_null: column.not_null,
    });
    v1::Schema {
        columns: columns.collect(),
        key: schema.key.clone(),
        revision: schema.revision,
        is_typed: schema.is_typed,
        source: schema.source.clone().unwrap_or_default(),
        envelope: schema.envelope.clone().unwrap_or_default(),
    }
}
