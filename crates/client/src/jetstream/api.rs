//! Generic JetStream API plumbing: sends requests, parses responses and errors, and follows paging.

pub(super) mod interceptor;

use std::borrow::Cow;

use natterjack_jsapi::json::{self, Decoding, GoFields, GoJson, Json, write::ObjectWriter};
use natterjack_jsapi::paging::{Pager, UnsteadyList};
use natterjack_jsapi::stream::ApiErrorJson;
use natterjack_jsapi::{ApiError, subjects};

use super::JetStream;
use super::error::{ApiRequestError, CallError};
use crate::message::Message;
use crate::publish::outgoing;

/// An API response: an error, or the fields of `T` in the same JSON object.
#[derive(Debug, Default)]
struct Response<T> {
    error: Option<ApiErrorJson>,
    value: T,
}

impl<T: GoFields> GoFields for Response<T> {
    fn encode_fields(&self, object: &mut ObjectWriter<'_>) {
        object.omit("error", &self.error);
        object.embed(&self.value);
    }

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        if name == "error" {
            // In a tier's status, `error` is a string and not an API error.
            if !(matches!(json, Json::Text { .. }) && self.value.decode_field(name, json, cx)) {
                self.error.decode(json, cx);
            }
            return true;
        }
        self.value.decode_field(name, json, cx)
    }
}

/// A response whose fields are ignored.
#[derive(Debug, Default)]
pub(super) struct EmptyResponse;

impl GoFields for EmptyResponse {
    fn encode_fields(&self, _object: &mut ObjectWriter<'_>) {}

    fn decode_field(&mut self, _name: &str, _json: &Json<'_>, _cx: &mut Decoding) -> bool {
        false
    }
}

/// A page of stream or consumer names or infos.
#[derive(Debug)]
struct RecordPage<T> {
    total: u64,
    records: Vec<T>,
    /// Names that count for the page, though no server has answered for them.
    missing: Vec<String>,
}

impl<T> Default for RecordPage<T> {
    fn default() -> Self {
        Self {
            total: 0,
            records: Vec::new(),
            missing: Vec::new(),
        }
    }
}

impl<T: GoJson + Default> GoFields for RecordPage<T> {
    fn encode_fields(&self, object: &mut ObjectWriter<'_>) {
        object.field("total", &self.total);
        object.list("streams", &self.records);
    }

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        match name {
            "total" => self.total.decode(json, cx),
            "streams" | "consumers" => self.records.decode(json, cx),
            "missing" => self.missing.decode(json, cx),
            _ => return false,
        }
        true
    }
}

/// Response to a purge request.
#[derive(Debug, Default)]
pub(super) struct PurgeResponse {
    pub(super) purged: u64,
}

impl GoFields for PurgeResponse {
    fn encode_fields(&self, object: &mut ObjectWriter<'_>) {
        object.field("purged", &self.purged);
    }

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        let known = name == "purged";
        if known {
            self.purged.decode(json, cx);
        }
        known
    }
}

/// Converts the JSON form of an API error to `ApiError`.
pub(super) fn api_error(error: ApiErrorJson) -> ApiError {
    ApiError {
        code: u16::try_from(error.code).unwrap_or(0),
        err_code: u16::try_from(error.err_code).unwrap_or(0),
        description: Cow::Owned(error.description),
    }
}

/// Parses an API response, turning an error response into `CallError::Api`.
pub(super) fn parse_response<T: GoFields + Default>(body: &[u8]) -> Result<T, CallError> {
    let response: Response<T> =
        json::from_slice(body).map_err(|error| CallError::Answer(error.to_string()))?;
    match response.error {
        Some(error) => Err(CallError::Api(api_error(error))),
        None => Ok(response.value),
    }
}

/// Validates a name that will be used as a subject token.
pub(super) fn validate_name(name: &str) -> Result<&str, CallError> {
    match subjects::check_name(name) {
        Ok(()) => Ok(name),
        Err(_) => Err(CallError::Name(name.to_owned())),
    }
}

impl JetStream {
    /// Sends `body` to an API endpoint that has no method here, e.g. `STREAM.CANCEL_MOVE.ORDERS`, and returns the
    /// response body.
    ///
    /// # Errors
    /// [`ApiRequestError`], including when the server responds with an error.
    pub async fn request(&self, call: &str, body: &[u8]) -> Result<bytes::Bytes, ApiRequestError> {
        let response = self.call_raw(call, body).await?;
        let _: EmptyResponse = parse_response(&response)?;
        Ok(response)
    }

    /// Sends a request to `call`, e.g. `STREAM.INFO.ORDERS`, and returns the response body.
    pub(super) async fn call_raw(&self, call: &str, body: &[u8]) -> Result<bytes::Bytes, CallError> {
        Ok(self.exchange(call, body).await?.payload().clone())
    }

    /// Sends a request to `call`, and returns the whole response.
    pub(super) async fn exchange(&self, call: &str, body: &[u8]) -> Result<Message, CallError> {
        let subject = format!("{}{call}", self.prefix);
        let sent = self
            .client
            .start_request(outgoing(&subject, None, &[], body), None)
            .await;
        let pending = sent.map_err(|error| CallError::Request(error.into()))?;
        self.response(&subject, body, pending)
            .await
            .map_err(CallError::Request)
    }

    /// Sends a request to `call` and parses the response.
    pub(super) async fn call<T: GoFields + Default>(&self, call: &str, body: &[u8]) -> Result<T, CallError> {
        parse_response(&self.call_raw(call, body).await?)
    }

    /// Fetches all pages of names from `call`.
    pub(super) async fn names(&self, call: &str, subject: Option<&str>) -> Result<Vec<String>, CallError> {
        let request_body = |offset: i64| {
            let mut body = Vec::new();
            let mut object = ObjectWriter::new(&mut body);
            object.field("offset", &offset);
            if let Some(subject) = subject {
                object.text("subject", subject);
            }
            object.end();
            body
        };
        self.pages(call, request_body, String::clone).await
    }

    /// Fetches all pages of records from `call`. Each that exists throughout is returned once, however the list changes.
    pub(super) async fn pages<T: GoJson + Default>(
        &self,
        call: &str,
        request_body: impl Fn(i64) -> Vec<u8>,
        name: impl Fn(&T) -> String,
    ) -> Result<Vec<T>, CallError> {
        let (mut records, mut pager) = (Vec::new(), Pager::default());
        while let Some(offset) = pager.offset() {
            let page: RecordPage<T> = self.call(call, &request_body(offset)).await?;
            let names: Vec<String> = page.records.iter().map(&name).chain(page.missing).collect();
            let mut new = pager.add_page(names.iter().map(String::as_str), page.total)?;
            records.extend(
                page.records
                    .into_iter()
                    .filter(|record| new.remove(&name(record))),
            );
        }
        Ok(records)
    }
}

impl From<UnsteadyList> for CallError {
    fn from(error: UnsteadyList) -> Self {
        Self::Answer(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_a_value_or_an_error() {
        let page: RecordPage<String> =
            parse_response(br#"{"type":"x","total":2,"offset":0,"streams":["A","B"]}"#).unwrap();
        assert_eq!((page.total, page.records.len()), (2, 2));
        let page: RecordPage<String> = parse_response(br#"{"total":0,"streams":null}"#).unwrap();
        assert!(page.records.is_empty());
        let error = parse_response::<EmptyResponse>(
            br#"{"type":"x","error":{"code":404,"err_code":10059,"description":"stream not found"}}"#,
        );
        let Err(CallError::Api(error)) = error else {
            panic!("{error:?}");
        };
        assert_eq!(
            (error.code, error.err_code, &*error.description),
            (404, 10059, "stream not found")
        );
        assert!(matches!(
            parse_response::<EmptyResponse>(b"-ERR"),
            Err(CallError::Answer(_))
        ));
        assert!(validate_name("a.b").is_err() && validate_name("a").is_ok());
    }
}
