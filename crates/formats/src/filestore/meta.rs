//! `meta.inf`: the configuration and creation time of a stream or consumer.

use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::json::write::ObjectWriter;
use natterjack_jsapi::json::{self, Decoding, GoFields, GoJson as _, Json};
use natterjack_jsapi::stream::StreamConfig;

/// The `meta.inf` of a stream.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StreamMeta {
    /// Creation time.
    pub created: GoTime,
    /// Stream configuration.
    pub config: StreamConfig,
}

/// The `meta.inf` of a consumer.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ConsumerMeta {
    /// Creation time.
    pub created: GoTime,
    /// Consumer name.
    pub name: String,
    /// Consumer configuration.
    pub config: ConsumerConfig,
}

impl GoFields for StreamMeta {
    fn encode_fields(&self, object: &mut ObjectWriter<'_>) {
        object.keep("Created", &self.created);
        self.config.encode_fields(object);
    }

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        if name == "Created" {
            self.created.decode(json, cx);
            return true;
        }
        self.config.decode_field(name, json, cx)
    }
}

impl GoFields for ConsumerMeta {
    fn encode_fields(&self, object: &mut ObjectWriter<'_>) {
        object.keep("Created", &self.created);
        object.keep("Name", &self.name);
        self.config.encode_fields(object);
    }

    fn decode_field(&mut self, name: &str, json: &Json<'_>, cx: &mut Decoding) -> bool {
        match name {
            "Created" => self.created.decode(json, cx),
            "Name" => self.name.decode(json, cx),
            _ => return self.config.decode_field(name, json, cx),
        }
        true
    }
}

impl StreamMeta {
    /// Parses the file.
    ///
    /// # Errors
    /// The text of the JSON error.
    pub fn read(file: &[u8]) -> Result<Self, String> {
        json::from_slice(file).map_err(|error| error.to_string())
    }

    /// Encodes the file.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        json::to_vec(self)
    }
}

impl ConsumerMeta {
    /// Parses the file.
    ///
    /// # Errors
    /// The text of the JSON error.
    pub fn read(file: &[u8]) -> Result<Self, String> {
        json::from_slice(file).map_err(|error| error.to_string())
    }

    /// Encodes the file.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        json::to_vec(self)
    }
}
