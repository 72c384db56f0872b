//! Expressions for `--expression` and `--filter`, such as `config.max_age > 0 && lower(config.name) matches "^orders"`.
//! Implements the field-comparison subset of the official `nats` CLI's language. A missing field is null.

use anyhow::{Context as _, anyhow, bail};
use natterjack_jsapi::json::{self, GoFields};
use regex::Regex;
use serde_json::{Value, json};

use crate::input::values::to_f64;

/// Maximum nesting depth.
const DEPTH_MAX: usize = 64;
/// Maximum number of tokens in an expression.
const TOKENS_MAX: usize = 1000;

#[derive(Debug, Clone, PartialEq)]
enum Token {
    Value(Value),
    Name(String),
    Symbol(&'static str),
}

/// Operators and punctuation. Longer ones come before their prefixes.
const SYMBOLS: [&str; 22] = [
    "==", "!=", "<=", ">=", "&&", "||", "?.", "<", ">", "!", "+", "-", "*", "/", "%", "(", ")", "[", "]",
    ".", ",", "=",
];

fn tokenize(text: &str) -> anyhow::Result<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = if first == '"' || first == '\'' {
            let (value, length) = string_literal(rest, first)?;
            tokens.push(Token::Value(value.into()));
            length
        } else if first.is_ascii_digit() {
            let length = rest
                .find(|c: char| !c.is_ascii_digit() && c != '.' && c != '_')
                .unwrap_or(rest.len());
            let digits = rest[..length].replace('_', "");
            let number: serde_json::Number = digits
                .parse()
                .map_err(|_| anyhow!("{digits:?} is not a number"))?;
            tokens.push(Token::Value(number.into()));
            length
        } else if first.is_alphabetic() || "_$".contains(first) {
            let length = rest
                .find(|c: char| !c.is_alphanumeric() && !"_$".contains(c))
                .unwrap_or(rest.len());
            tokens.push(match &rest[..length] {
                "true" => Token::Value(true.into()),
                "false" => Token::Value(false.into()),
                "nil" | "null" => Token::Value(Value::Null),
                "and" => Token::Symbol("&&"),
                "or" => Token::Symbol("||"),
                "not" => Token::Symbol("!"),
                name => Token::Name(name.to_owned()),
            });
            length
        } else {
            let symbol = SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol));
            let symbol =
                symbol.with_context(|| format!("unexpected character {first:?} in the expression"))?;
            tokens.push(Token::Symbol(symbol));
            symbol.len()
        };
        rest = rest[length..].trim_start();
        if tokens.len() > TOKENS_MAX {
            bail!("the expression is too long");
        }
    }
    Ok(tokens)
}

/// Parses the string literal at the start of `rest`. Returns its value and its length including the quotes.
fn string_literal(rest: &str, quote: char) -> anyhow::Result<(String, usize)> {
    let mut text = String::new();
    let mut chars = rest.char_indices().skip(1);
    while let Some((index, ch)) = chars.next() {
        match ch {
            '\\' => match chars.next() {
                Some((_, 'n')) => text.push('\n'),
                Some((_, 't')) => text.push('\t'),
                Some((_, other)) => text.push(other),
                None => break,
            },
            ch if ch == quote => return Ok((text, index + 1)),
            ch => text.push(ch),
        }
    }
    bail!("unterminated string: {rest}")
}

#[derive(Debug)]
enum Node {
    Value(Value),
    Field(Vec<Self>),
    Call(String, Vec<Self>),
    List(Vec<Self>),
    Not(Box<Self>),
    Binary(String, Box<Self>, Box<Self>),
    Matches(Box<Self>, Regex),
}

/// Binary operators by precedence, lowest first.
const PRECEDENCE: [&[&str]; 5] = [
    &["||"],
    &["&&"],
    &[
        "==",
        "!=",
        "<",
        "<=",
        ">",
        ">=",
        "in",
        "contains",
        "matches",
        "startsWith",
        "endsWith",
    ],
    &["+", "-"],
    &["*", "/", "%"],
];

struct Parser {
    tokens: Vec<Token>,
    position: usize,
    depth: usize,
}

impl Parser {
    fn eat(&mut self, symbol: &str) -> bool {
        let is_next = matches!(self.tokens.get(self.position), Some(Token::Symbol(next)) if *next == symbol);
        self.position += usize::from(is_next);
        is_next
    }

    fn expect(&mut self, symbol: &str) -> anyhow::Result<()> {
        if self.eat(symbol) {
            return Ok(());
        }
        bail!("the expression is missing a {symbol:?}")
    }

    fn operator(&mut self, level: usize) -> Option<String> {
        let word = match self.tokens.get(self.position)? {
            Token::Symbol(symbol) => *symbol,
            Token::Name(name) => name.as_str(),
            Token::Value(_) => return None,
        };
        let word = PRECEDENCE[level].iter().find(|known| **known == word)?;
        self.position += 1;
        Some((*word).to_owned())
    }

    fn binary(&mut self, level: usize) -> anyhow::Result<Node> {
        if level == PRECEDENCE.len() {
            return self.unary();
        }
        let mut left = self.binary(level + 1)?;
        while let Some(operator) = self.operator(level) {
            let right = self.binary(level + 1)?;
            left = match (operator.as_str(), right) {
                ("matches", Node::Value(Value::String(pattern))) => {
                    Node::Matches(Box::new(left), Regex::new(&pattern)?)
                }
                ("matches", _) => bail!("matches requires a quoted pattern"),
                (_, right) => Node::Binary(operator, Box::new(left), Box::new(right)),
            };
        }
        Ok(left)
    }

    /// Nodes separated by commas, up to `end`.
    fn list(&mut self, end: &str) -> anyhow::Result<Vec<Node>> {
        let mut list = Vec::new();
        while !self.eat(end) {
            if !list.is_empty() {
                self.expect(",")?;
            }
            list.push(self.binary(0)?);
        }
        Ok(list)
    }

    fn unary(&mut self) -> anyhow::Result<Node> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            bail!("the expression is nested too deeply");
        }
        let node = self.primary();
        self.depth -= 1;
        node
    }

    fn primary(&mut self) -> anyhow::Result<Node> {
        if self.eat("!") {
            return Ok(Node::Not(Box::new(self.unary()?)));
        }
        if self.eat("-") {
            let zero = Box::new(Node::Value(0.into()));
            return Ok(Node::Binary("-".into(), zero, Box::new(self.unary()?)));
        }
        if self.eat("(") {
            let node = self.binary(0)?;
            self.expect(")")?;
            return Ok(node);
        }
        if self.eat("[") {
            return Ok(Node::List(self.list("]")?));
        }
        let token = self.tokens.get(self.position).cloned();
        self.position += 1;
        match token {
            Some(Token::Value(value)) => Ok(Node::Value(value)),
            Some(Token::Name(name)) if self.eat("(") => {
                if !["lower", "upper", "trim", "len"].contains(&name.as_str()) {
                    bail!("unknown function {name:?}");
                }
                Ok(Node::Call(name, self.list(")")?))
            }
            Some(Token::Name(name)) => self.field(name),
            _ => bail!("the expression is missing a value"),
        }
    }

    /// Parses a field path such as `a.b["c"][0]`.
    fn field(&mut self, name: String) -> anyhow::Result<Node> {
        let mut path = vec![Node::Value(name.into())];
        loop {
            if self.eat(".") || self.eat("?.") {
                let Some(Token::Name(name)) = self.tokens.get(self.position).cloned() else {
                    bail!("expected a field name after the dot");
                };
                self.position += 1;
                path.push(Node::Value(name.into()));
            } else if self.eat("[") {
                path.push(self.binary(0)?);
                self.expect("]")?;
            } else {
                return Ok(Node::Field(path));
            }
        }
    }
}

/// A parsed boolean expression over JSON fields.
#[derive(Debug)]
pub(crate) struct Expression(Node);

impl Expression {
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut parser = Parser {
            tokens: tokenize(text)?,
            position: 0,
            depth: 0,
        };
        let node = parser.binary(0).with_context(|| format!("expression {text:?}"))?;
        if parser.position < parser.tokens.len() {
            bail!("expression {text:?} has unexpected trailing input");
        }
        Ok(Self(node))
    }

    /// Whether the expression is true for `fields`. A non-boolean result counts as false.
    pub(crate) fn is_true(&self, fields: &Value) -> bool {
        eval(&self.0, fields) == true
    }
}

/// The variables `config`, `state` and `info` that an expression sees for a stream or consumer.
pub(crate) fn fields<T: GoFields>(info: &T) -> Value {
    let info: Value = serde_json::from_slice(&json::to_vec(info)).unwrap_or_default();
    let state = if info["state"].is_object() {
        &info["state"]
    } else {
        &info
    };
    json!({"config": info["config"], "state": state, "info": info})
}

fn eval(node: &Node, fields: &Value) -> Value {
    match node {
        Node::Value(value) => value.clone(),
        Node::Field(path) => {
            let mut current = fields;
            for step in path {
                current = match eval(step, fields) {
                    Value::String(name) => &current[name.as_str()],
                    Value::Number(index) => index
                        .as_u64()
                        .and_then(|index| current.get(usize::try_from(index).ok()?))
                        .unwrap_or(&Value::Null),
                    _ => &Value::Null,
                };
            }
            current.clone()
        }
        Node::Call(name, arguments) => {
            let argument = arguments.first().map_or(Value::Null, |first| eval(first, fields));
            call(name, &argument)
        }
        Node::List(nodes) => nodes.iter().map(|node| eval(node, fields)).collect(),
        Node::Not(node) => (eval(node, fields) != true).into(),
        Node::Matches(node, pattern) => eval(node, fields)
            .as_str()
            .is_some_and(|text| pattern.is_match(text))
            .into(),
        Node::Binary(operator, left, right) => {
            let left = eval(left, fields);
            match operator.as_str() {
                "&&" => (left == true && eval(right, fields) == true).into(),
                "||" => (left == true || eval(right, fields) == true).into(),
                operator => eval_binary(operator, &left, &eval(right, fields)),
            }
        }
    }
}

fn call(name: &str, argument: &Value) -> Value {
    let text = argument.as_str().unwrap_or_default();
    match name {
        "lower" => text.to_lowercase().into(),
        "upper" => text.to_uppercase().into(),
        "trim" => text.trim().into(),
        _ => match argument {
            Value::Array(list) => list.len().into(),
            Value::Object(fields) => fields.len().into(),
            _ => text.chars().count().into(),
        },
    }
}

fn eval_binary(operator: &str, left: &Value, right: &Value) -> Value {
    let numbers = left.as_f64().zip(right.as_f64());
    let texts = left.as_str().zip(right.as_str());
    let holds = match (operator, numbers, texts) {
        ("==" | "!=", Some((a, b)), _) => (a.total_cmp(&b).is_eq()) == (operator == "=="),
        ("==" | "!=", None, _) => (left == right) == (operator == "=="),
        ("+", _, Some((a, b))) => return format!("{a}{b}").into(),
        ("+" | "-" | "*" | "/" | "%", Some((a, b)), _) => return arithmetic(operator, a, b),
        ("<", Some((a, b)), _) => a < b,
        ("<=", Some((a, b)), _) => a <= b,
        (">", Some((a, b)), _) => a > b,
        (">=", Some((a, b)), _) => a >= b,
        ("<", _, Some((a, b))) => a < b,
        ("<=", _, Some((a, b))) => a <= b,
        (">", _, Some((a, b))) => a > b,
        (">=", _, Some((a, b))) => a >= b,
        ("contains", _, Some((a, b))) => a.contains(b),
        ("startsWith", _, Some((a, b))) => a.starts_with(b),
        ("endsWith", _, Some((a, b))) => a.ends_with(b),
        ("in", _, _) => match right {
            Value::Array(list) => list.iter().any(|item| eval_binary("==", left, item) == true),
            Value::Object(fields) => left.as_str().is_some_and(|name| fields.contains_key(name)),
            _ => false,
        },
        _ => false,
    };
    holds.into()
}

fn arithmetic(operator: &str, a: f64, b: f64) -> Value {
    let result = match operator {
        "+" => a + b,
        "-" => a - b,
        "*" => a * b,
        "/" => a / b,
        _ => a % b,
    };
    serde_json::Number::from_f64(result).map_or_else(|| to_f64(0).into(), Value::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_are_evaluated() {
        let fields = json!({
            "config": {"name": "ORDERS", "max_age": 5, "subjects": ["a.>", "b"], "metadata": {"team.x": "eu"}},
            "state": {"messages": 12.0}, "conns": {"ip": "127.0.0.1", "name": null},
        });
        let holds = |text: &str| Expression::parse(text).unwrap().is_true(&fields);
        for text in [
            "config.name == 'ORDERS'",
            "lower(config.name) matches \"^ord\" || conns.ip == \"46.101.44.80\"",
            "config.max_age * 2 + 2 == state.messages and not (config.max_age > 5)",
            "'b' in config.subjects && config.subjects[0] startsWith 'a' && len(config.subjects) >= 2",
            "config.metadata['team.x'] contains 'e'",
            "conns.name == nil && config.nothing.more == nil",
            "config.max_age in [4, 5] && !(config.sealed == true)",
            "-1 < 0",
        ] {
            assert!(holds(text), "{text}");
        }
        for text in [
            "config.name",
            "config.max_age > 'a'",
            "conns.name matches 'x'",
            "1 / 0 > 5",
        ] {
            assert!(!holds(text), "{text}");
        }
    }

    #[test]
    fn invalid_expressions_are_rejected() {
        let deep = "(".repeat(100_000);
        for text in [
            "",
            "a ==",
            "a b",
            "(a",
            "a matches b",
            "a #",
            "'a",
            "system('x')",
            "a.",
            &deep,
            "1.2.3",
        ] {
            assert!(Expression::parse(text).is_err(), "{text:.20}");
        }
    }
}
