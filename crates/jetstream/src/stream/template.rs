//! Stream templates: checks them, and builds the stream for a subject. Their API is that of servers before 2.11.

use natterjack_jsapi::request::Template;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, errors};

use super::config::{Context, Create, check, check_creation};

/// Placeholder for the stream name while a template is checked.
const PLACEHOLDER_NAME: &str = "_";
/// Longest name of a template, bytes.
const NAME_BYTES_MAX: usize = 255;

/// Checks the request to create template `name`, and returns it with defaults; `exists` says whether the name is taken.
///
/// # Errors
/// The first error, with the texts of the nats-server versions that had templates.
pub fn check_template(
    name: &str,
    wanted: &Template,
    exists: bool,
    context: &Context<'_>,
) -> Result<Template, ApiError> {
    if wanted.name != name {
        return Err(errors::TEMPLATE_NAME_NOT_MATCH_SUBJECT);
    }
    let refused = errors::stream_template_create;
    let Some(config) = &wanted.config else {
        return Err(refused("template config required"));
    };
    if !config.name.is_empty() {
        return Err(refused("template config name should be empty"));
    }
    if name.len() > NAME_BYTES_MAX {
        let text = format_args!("template name is too long, maximum allowed is {NAME_BYTES_MAX}");
        return Err(refused(text.to_string().as_str()));
    }
    let named = StreamConfig {
        name: PLACEHOLDER_NAME.to_owned(),
        ..config.clone()
    };
    let checked = check(&named, context)?;
    if exists {
        let text = format!("template with name {name:?} already exists");
        return Err(refused(text.as_str()));
    }
    Ok(Template {
        config: Some(StreamConfig {
            name: String::new(),
            ..checked
        }),
        ..wanted.clone()
    })
}

/// Name of the stream for `subject`.
#[must_use]
pub fn stream_name(subject: &str) -> String {
    subject.replace('.', "_")
}

/// Configuration of the stream that `template` creates for `subject`, still to be checked.
#[must_use]
pub fn stream_of(template: &Template, subject: &str) -> StreamConfig {
    StreamConfig {
        name: stream_name(subject),
        subjects: vec![subject.to_owned()],
        ..template.config.clone().unwrap_or_default()
    }
}

/// Checks the result of [`stream_of`]. Its metadata is that of a stored template, and is not checked again.
///
/// # Errors
/// Those of a create request.
pub fn check_stream(config: &StreamConfig, context: &Context<'_>) -> Result<Create, ApiError> {
    check_creation(&config.name, config, Some(&config.metadata), context, |_| Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::Environment;
    use crate::stream::NoStreams;

    fn checked(name: &str, config: Option<StreamConfig>, exists: bool) -> Result<Template, String> {
        let environment = Environment::new("$G");
        let context = Context {
            environment: &environment,
            streams: &NoStreams,
            pedantic: false,
        };
        let wanted = Template {
            name: "t".into(),
            config,
            max_streams: 2,
        };
        check_template(name, &wanted, exists, &context)
            .map_err(|e| format!("{} {}", e.err_code, e.description))
    }

    fn subjects() -> Option<StreamConfig> {
        Some(StreamConfig {
            subjects: vec!["orders.*".into()],
            ..StreamConfig::default()
        })
    }

    #[test]
    fn a_template_makes_streams_named_after_their_subjects() {
        let template = checked("t", subjects(), false).unwrap();
        let stream = stream_of(&template, "orders.eu");
        assert_eq!(stream.name, "orders_eu");
        assert_eq!(stream.subjects, ["orders.eu"]);
        // Defaults are filled in as for a stream.
        assert_eq!(stream.max_msgs, -1);
    }

    #[test]
    fn invalid_templates_are_refused() {
        let named = subjects().map(|config| StreamConfig {
            name: "N".into(),
            ..config
        });
        let wide = subjects().map(|config| StreamConfig {
            subjects: vec!["a..b".into()],
            ..config
        });
        for (name, config, exists, refusal) in [
            (
                "u",
                subjects(),
                false,
                "10073 template name in subject does not match request",
            ),
            ("t", None, false, "10066 template config required"),
            ("t", named, false, "10066 template config name should be empty"),
            ("t", wide, false, "10052 invalid subject"),
            (
                "t",
                subjects(),
                true,
                "10066 template with name \"t\" already exists",
            ),
        ] {
            assert_eq!(checked(name, config, exists).unwrap_err(), refusal);
        }
    }
}
