//! A text notation for single-row histories, with one operation per line.
//!
//! ```text
//! 1 0-12 write +m:a@1=v1 -m:b                put and column delete; also `-m:b@2..4`, `-m` (family), `-` (row)
//! 2 5-? increment m:n 3                      no response
//! 3 6-9 read -> m:a@1=v1                     also `read latest 1` and `read m:a`
//! 4 7-9 check m:a=v1 ? +m:a@2=v4 : - -> yes  also `check exists`
//! 5 8-9 append m:log x -> m:log@7=x
//! ```
//! Names and values are escaped as in history files.

use crate::history::{Action, Cell, Column, Mutation, Octets, Operation, Outcome, Predicate, Seen, Timestamps};

/// Formats a row's operations.
pub fn write(operations: &[Operation]) -> String {
    operations.iter().map(|operation| line(operation) + "\n").collect()
}

/// Parses a row's operations.
pub fn read(text: &str) -> Vec<Operation> {
    text.lines().map(operation).collect()
}

fn line(operation: &Operation) -> String {
    let returned = operation.returned.map_or("?".to_owned(), |at| at.to_string());
    let seen = match &operation.seen {
        None => String::new(),
        Some(Seen::Cells(cells)) => cells.iter().fold(" ->".to_owned(), |text, cell| {
            let (family, qualifier, timestamp) = cell.coordinate();
            format!("{text} {family}:{qualifier}@{timestamp}={}", token(&cell.value))
        }),
        Some(Seen::Matched(matched)) => format!(" -> {}", if *matched { "yes" } else { "no" }),
        Some(Seen::Rows(_)) => panic!("a scan is a read of each of its rows"),
    };
    let request = request(&operation.action);
    format!("{} {}-{returned} {request}{seen}", operation.id, operation.call)
}

fn request(action: &Action) -> String {
    let place = |column: &Column| format!("{}:{}", column.family, column.qualifier);
    match action {
        Action::Write { mutations } => format!("write{}", changes(mutations)),
        Action::Read { latest, column } => {
            let latest = latest.map_or(String::new(), |n| format!(" latest {n}"));
            let column = column
                .as_ref()
                .map_or(String::new(), |column| format!(" {}", place(column)));
            format!("read{latest}{column}")
        }
        Action::CheckAndMutate {
            predicate,
            on_match,
            on_mismatch,
        } => {
            let predicate = match predicate {
                Predicate::Exists => "exists".to_owned(),
                Predicate::Newest { column, value } => format!("{}={}", place(column), token(value)),
            };
            format!("check {predicate} ?{} :{}", changes(on_match), changes(on_mismatch))
        }
        Action::Increment { column, by } => format!("increment {} {by}", place(column)),
        Action::Append { column, value } => format!("append {} {}", place(column), token(value)),
        Action::Scan { .. } | Action::DeleteRange { .. } => panic!("not of one row: {action:?}"),
    }
}

/// Escapes spaces too, because they separate tokens. A counter value of 32 contains one.
fn token(value: &Octets) -> String {
    value.text().replace(' ', "%20")
}

fn changes(mutations: &[Mutation]) -> String {
    let some = |timestamps: &Timestamps| match *timestamps {
        Timestamps::ALL => String::new(),
        Timestamps { from, to } => format!("@{from}..{to}"),
    };
    let change = |mutation: &Mutation| match mutation {
        Mutation::Put {
            family,
            qualifier,
            timestamp,
            value,
        } => format!(" +{family}:{qualifier}@{timestamp}={}", token(value)),
        Mutation::DeleteColumn {
            family,
            qualifier,
            timestamps,
        } => format!(" -{family}:{qualifier}{}", some(timestamps)),
        Mutation::DeleteFamily { family, timestamps } => format!(" -{family}{}", some(timestamps)),
        Mutation::DeleteRow { timestamps } => format!(" -{}", some(timestamps)),
    };
    mutations.iter().map(change).collect()
}

fn operation(line: &str) -> Operation {
    let (request, seen) = line
        .split_once(" ->")
        .map_or((line, None), |(request, seen)| (request, Some(seen)));
    let tokens: Vec<&str> = request.split(' ').collect();
    let (call, returned) = tokens[1].split_once('-').unwrap();
    let id = tokens[0].parse().unwrap();
    let mut operation = Operation::begun(
        id,
        id,
        "east",
        "t",
        "r",
        action(tokens[2], &tokens[3..]),
        call.parse().unwrap(),
    );
    if returned != "?" {
        operation.returned = Some(returned.parse().unwrap());
        operation.outcome = Outcome::Ok;
    }
    operation.seen = seen.map(|seen| match seen {
        " yes" => Seen::Matched(true),
        " no" => Seen::Matched(false),
        cells => Seen::Cells(cells.split_whitespace().map(cell).collect()),
    });
    operation
}

fn action(kind: &str, tokens: &[&str]) -> Action {
    match (kind, tokens) {
        ("write", changes) => Action::Write {
            mutations: mutations(changes),
        },
        ("read", tokens) => {
            let (latest, rest) = match tokens {
                ["latest", n, rest @ ..] => (Some(n.parse().unwrap()), rest),
                rest => (None, rest),
            };
            let column = rest.first().map(|token| column(token));
            Action::Read { latest, column }
        }
        ("check", [request, "?", branches @ ..]) => {
            let between = branches.iter().position(|token| *token == ":").unwrap();
            let predicate = match request.split_once('=') {
                None => Predicate::Exists,
                Some((place, value)) => Predicate::Newest {
                    column: column(place),
                    value: octets(value),
                },
            };
            Action::CheckAndMutate {
                predicate,
                on_match: mutations(&branches[..between]),
                on_mismatch: mutations(&branches[between + 1..]),
            }
        }
        ("increment", [place, by]) => Action::Increment {
            column: column(place),
            by: by.parse().unwrap(),
        },
        ("append", [place, value]) => Action::Append {
            column: column(place),
            value: octets(value),
        },
        _ => panic!("no operation: {kind} {tokens:?}"),
    }
}

fn mutations(tokens: &[&str]) -> Vec<Mutation> {
    let mutation = |token: &&str| {
        if let Some(put) = token.strip_prefix('+') {
            let cell = cell(put);
            return Mutation::Put {
                family: cell.family,
                qualifier: cell.qualifier,
                timestamp: cell.timestamp,
                value: cell.value,
            };
        }
        let deleted = token.strip_prefix('-').unwrap();
        let (place, timestamps) = match deleted.split_once('@') {
            None => (deleted, Timestamps::ALL),
            Some((place, timestamps)) => {
                let (from, to) = timestamps.split_once("..").unwrap();
                let (from, to) = (from.parse().unwrap(), to.parse().unwrap());
                (place, Timestamps { from, to })
            }
        };
        match place.split_once(':') {
            Some((family, qualifier)) => Mutation::DeleteColumn {
                family: family.to_owned(),
                qualifier: octets(qualifier),
                timestamps,
            },
            None if place.is_empty() => Mutation::DeleteRow { timestamps },
            None => Mutation::DeleteFamily {
                family: place.to_owned(),
                timestamps,
            },
        }
    };
    tokens.iter().map(mutation).collect()
}

fn cell(token: &str) -> Cell {
    let (place, value) = token.split_once('=').unwrap();
    let (place, timestamp) = place.split_once('@').unwrap();
    let Column { family, qualifier } = column(place);
    Cell {
        family,
        qualifier,
        timestamp: timestamp.parse().unwrap(),
        value: octets(value),
        commit_ts: None,
    }
}

fn column(place: &str) -> Column {
    let (family, qualifier) = place.split_once(':').unwrap();
    Column {
        family: family.to_owned(),
        qualifier: octets(qualifier),
    }
}

fn octets(text: &str) -> Octets {
    Octets::parse(text).unwrap()
}
