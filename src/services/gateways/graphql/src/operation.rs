//! Parses, validates and executes one GraphQL request with the library juniper, whether the request
//! came over HTTP or WebSocket.
//!
//! A transport calls [`admit`] to reserve memory, [`Request::parse`] for the JSON, and
//! [`Operation::new`] to validate the document. It then executes the operation or subscribes to it,
//! and serializes each result with [`Operation::finish`]. Each operation has a *budget* of Kafka
//! calls and memory, which its resolvers spend through their `Context`.

use std::sync::Arc;

use bytes::Bytes;
use juniper::parser::parse_document_source;
use juniper::{
    DefaultScalarValue, Definition, ExecutionError, GraphQLError, OperationType,
    ValidatedOperation, Value, ValuesStream, Variables,
};
use serde::{Deserialize, Serialize};
use tailwater_feed::api::error::ApiError;
use tailwater_service::{MemoryReservation, reserve_memory, with_permit};

use crate::analysis::{Cost, check_limit, check_tokens, count_json_values, measure};
use crate::context::{Context, VALUE_BYTES, to_json};
use crate::error::RequestError;
use crate::gateway::Session;
use crate::schema::{Mutation, Query, SCHEMA, Subscription};

const JSON_VALUES_MAX: usize = 50_000;
/// The approximate memory of an operation apart from its request and result.
const OPERATION_BYTES: usize = 8 << 10;

type Validated<'a> = ValidatedOperation<'a, Query, Mutation, Subscription>;

/// Reserves the memory for parsing a request of `len` bytes.
pub(crate) fn admit(session: &Session, len: usize) -> Result<MemoryReservation, RequestError> {
    // A JSON value takes at least two bytes with its separator.
    let values_max = (len / 2).min(JSON_VALUES_MAX);
    let bytes = OPERATION_BYTES + 4 * len + values_max * VALUE_BYTES;
    Ok(reserve_memory(&session.principal, bytes)?)
}

/// The parameters of a request.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Request {
    query: String,
    operation_name: Option<String>,
    #[serde(default, deserialize_with = "null_as_empty")]
    variables: Variables,
}

fn null_as_empty<'de, D: serde::Deserializer<'de>>(json: D) -> Result<Variables, D::Error> {
    Option::deserialize(json).map(Option::unwrap_or_default)
}

impl Request {
    /// Parses a JSON request. serde_json limits its nesting to 128 levels.
    pub(crate) fn parse(json: &[u8]) -> Result<Self, ApiError> {
        if !json.trim_ascii_start().starts_with(b"{") {
            return Err(ApiError::bad_request("the request must be one JSON object"));
        }
        check_limit(count_json_values(json), JSON_VALUES_MAX, "JSON values")?;
        serde_json::from_slice(json)
            .map_err(|error| ApiError::bad_request(format!("invalid request: {error}")))
    }

    /// Checks the gateway's own limits, and then lets juniper validate the document.
    fn validate(&self) -> Result<(Validated<'_>, Cost), RequestError> {
        check_tokens(&self.query).map_err(of_document)?;

        // Parse the document here, although juniper parses it again, because a validated operation
        // hides its document.
        let document =
            parse_document_source(&self.query, &SCHEMA.schema).map_err(GraphQLError::from)?;
        document
            .iter()
            .try_for_each(check_variable_types)
            .map_err(of_document)?;
        let cost = measure(&document, &self.variables).map_err(of_document)?;

        let name = self
            .operation_name
            .as_deref()
            .filter(|name| !name.is_empty());
        Ok((Validated::new(&self.query, name, &SCHEMA)?, cost))
    }
}

/// Rejects a variable of an unknown type, because juniper's validation would panic on its default.
fn check_variable_types(definition: &Definition<'_, DefaultScalarValue>) -> Result<(), ApiError> {
    let Definition::Operation(operation) = definition else {
        return Ok(());
    };

    let lists = operation.item.variables_definition.iter();
    for (_, variable) in lists.flat_map(|list| &list.item.items) {
        let name = variable.var_type.item.innermost_name();
        if SCHEMA.schema.concrete_type_by_name(name).is_none() {
            return Err(ApiError::bad_request(format!("unknown type {name:.100}")));
        }
    }
    Ok(())
}

/// Converts an error into the failure of an invalid document, whose HTTP status depends on the
/// media type that the client accepts. Only a transient error keeps its own status.
fn of_document(error: ApiError) -> RequestError {
    let status = error.is_transient().then(|| error.status());
    RequestError {
        status,
        ..error.into()
    }
}

/// The result of an operation, or an event of a subscription.
#[derive(Serialize)]
pub(crate) struct Output {
    pub(crate) data: Value,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) errors: Vec<ExecutionError<DefaultScalarValue>>,
}

/// A valid operation.
pub(crate) struct Operation<'a> {
    validated: Validated<'a>,
    variables: &'a Variables,
    context: Context,
}

impl<'a> Operation<'a> {
    pub(crate) fn new(session: &Arc<Session>, request: &'a Request) -> Result<Self, RequestError> {
        let (validated, cost) = request.validate()?;
        let context = Context::new(Arc::clone(session), cost);

        // Charge the document's own memory, with no Kafka calls.
        context.spend(0, context.cost.bytes)?;
        Ok(Self {
            validated,
            variables: &request.variables,
            context,
        })
    }

    pub(crate) fn kind(&self) -> OperationType {
        self.validated.operation_type()
    }

    /// Executes a query or a mutation. A query that exceeds its budget fails as a whole, while a
    /// mutation still reports the changes that it has made.
    pub(crate) async fn execute(&self) -> Result<Output, RequestError> {
        let (data, errors) = self
            .validated
            .execute(self.variables, &self.context)
            .await?;

        if self.kind() == OperationType::Query {
            self.context.check().map_err(of_document)?;
        }
        if !errors.is_empty() {
            self.context.session.gateway.failed_operations.inc();
        }
        Ok(Output { data, errors })
    }

    /// Starts a subscription. Returns its field's response name and values, or `None` if a
    /// directive skips it.
    pub(crate) async fn subscribe(
        &'a self,
    ) -> Result<Option<(String, ValuesStream<'a>)>, RequestError> {
        let (root, errors) = self
            .validated
            .resolve_into_stream(self.variables, &self.context)
            .await?;
        if !errors.is_empty() {
            return Err(RequestError::of_document(errors));
        }

        let Value::Object(root) = root else {
            return Ok(None);
        };
        Ok(match root.into_iter().next() {
            Some((name, Value::Scalar(values))) => Some((name, values)),
            _ => None,
        })
    }

    /// Serializes a result and renews the budget. The bytes count against the principal's memory
    /// until they are sent.
    pub(crate) fn finish(&self, message: impl Serialize) -> Result<Bytes, RequestError> {
        let mut json = to_json(&message);
        json.shrink_to_fit();
        self.context.reset();
        let memory = reserve_memory(&self.context.session.principal, json.len())?;
        Ok(with_permit(json, memory))
    }
}

/// Parses and validates `input` as a JSON request, or else as a document. Returns whether it is
/// valid.
pub fn fuzz(input: &[u8]) -> bool {
    let request = Request::parse(input).unwrap_or_else(|_| Request {
        query: String::from_utf8_lossy(input).into_owned(),
        operation_name: None,
        variables: Variables::new(),
    });
    request.validate().is_ok()
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;
    use futures_util::FutureExt as _;
    use proptest::prelude::*;
    use proptest::sample::select;
    use serde_json::json;
    use tailwater_client::Config;
    use tailwater_service::{ServiceConfig, ServiceContext};

    use super::*;
    use crate::gateway::Gateway;

    const VALID: [&str; 4] = [
        r#"query Q ( $v : Boolean = true ) { records ( topic : "t" offset : 1 ) { ... F } } fragment F on RecordPage { a : records @skip ( if : $v ) { ... { offset } } }"#,
        r#"query ( $v : String = "t" ) { ... on Query { __type ( name : $v ) { name fields ( includeDeprecated : true ) { __typename } } } ... F } fragment F on Query { __schema @include ( if : true ) { queryType { kind } } }"#,
        r#"mutation ( $v : [ RecordInput ! ] = [ { key : null timestamp : 1 value : { text : "t" } } ] ) { ... on Mutation { produce ( topic : "t" records : $v ) { offset } } }"#,
        r#"subscription ( $v : Long = 1 ) { records ( topic : "t" timestamp : $v ) { position } }"#,
    ];
    const NOISE: &str =
        r#""?[\\u{}"d8é\[\]!.0-9e-]{0,12}"?|"{3}(\n[ \u{a0}\u{3000}]{0,2}[a\\"\r]{0,2}){0,3}"{3}|"#;

    /// Returns a session of a gateway that has no brokers.
    fn session() -> Arc<Session> {
        let config = ServiceConfig {
            kafka: Config::new(Vec::new()),
            sasl_mechanisms: Vec::new(),
            tls: None,
            host_names: Vec::new(),
            trusted_proxies: Default::default(),
            allowed_origins: Vec::new(),
            audit: Default::default(),
            is_gateway: true,
        };
        let service = ServiceContext::new("test", config, ([127, 0, 0, 1], 0).into()).unwrap();
        let caller = service.own_caller(service.kafka());
        Session::new(
            Arc::new(Gateway::new(service, None)),
            caller,
            &HeaderMap::new(),
            "",
        )
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn panic_fails_only_its_operation_and_returns_its_thread() {
        let session = session();
        for _ in 0..100 {
            let result = session.run::<()>(Box::pin(async { panic!("a bug") })).await;
            assert_eq!(result.err().and_then(|error| error.status).unwrap(), 500);
        }
        assert!(session.run(Box::pin(async { Ok(()) })).await.is_ok());
    }

    #[tokio::test]
    async fn damaged_documents_do_not_panic() {
        assert!(VALID.iter().all(|document| fuzz(document.as_bytes())));
        let session = session();
        let vocabulary = Vec::from_iter(VALID.iter().flat_map(|document| document.split(' ')));
        let word = prop_oneof![select(vocabulary).prop_map(str::to_owned), NOISE];
        let damage = prop::collection::vec((any::<usize>(), word), 4);
        let values = [
            json!(null),
            json!(true),
            json!("Query"),
            json!(1e300),
            json!([{"value": {}}]),
        ];
        let variables = select(values.map(|value| json!({"v": value})).to_vec());
        proptest!(|(valid in select(VALID.to_vec()), damage in damage, variables in prop::option::of(variables))| {
            let mut words = Vec::from_iter(valid.split(' '));
            for (index, word) in &damage {
                let count = words.len();
                words[index % count] = word;
                let json = to_json(&json!({"query": words.join(" "), "variables": variables}));
                let request = Request::parse(&json).unwrap();
                match Operation::new(&session, &request) {
                    Ok(operation) if operation.kind() == OperationType::Subscription => {
                        drop(operation.subscribe().now_or_never());
                    }
                    Ok(operation) => drop(operation.execute().now_or_never()),
                    Err(_) => {}
                }
            }
        });
    }
}
