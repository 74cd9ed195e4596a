//! Binds a SELECT, INSERT, UPDATE or DELETE to its table.

use std::collections::BTreeSet;

use sqlparser::ast::{self, OrderByExpr, OrderBySort, SelectItem, SelectItemQualifiedWildcardKind};

use super::Field;
use crate::error::{Error, Result, fail, unsupported};
use crate::expr::{Binder, Environment, Expr, Typed};
use crate::limits::COLUMNS_MAX;
use crate::syntax::{Action, Assignment, Dml, OnConflict, OrDefault, name_of};
use crate::table::Definition;
use crate::value::{Comparisons, Kind, Type, Value};

pub(super) struct Plan {
    pub(super) operation: Operation,
    pub(super) filter: Expr,
    pub(super) output: Vec<Expr>,
    pub(super) fields: Vec<Field>,
}

pub(super) enum Operation {
    Select(Select),
    /// Each row has all columns.
    Insert(Vec<Vec<Expr>>, OnConflict<Change>),
    Update(Vec<Change>),
    Delete,
}

pub(super) struct Select {
    /// The output then reads a row that has only the count.
    pub(super) is_count: bool,
    /// Columns, and whether each descends.
    pub(super) order: Vec<(usize, bool)>,
    pub(super) limit: Expr,
    pub(super) offset: Expr,
}

/// A column's index and new value.
pub(super) type Change = (usize, Expr);

impl Plan {
    pub(super) fn new<'a>(
        binder: &mut Binder<'a>,
        dml: &'a Dml,
        table: Option<&'a Definition>,
    ) -> Result<Self> {
        let scope = Vec::from_iter(dml.table.as_ref().map(|of| &*of.alias).zip(table));
        let target = || table.expect("only a SELECT has no table");
        let mut plan = Self {
            operation: Operation::Delete,
            filter: Expr::Constant(Value::Boolean(true)),
            output: Vec::new(),
            fields: Vec::new(),
        };
        // A parameter's first use decides its type, so the clauses are bound in PostgreSQL's order.
        match &dml.action {
            Action::Select { order, limit, offset, .. } => {
                binder.tables = scope;
                let is_count = plan.bind_select_list(binder, &dml.output)?;
                plan.bind_filter(binder, dml)?;
                if is_count && !order.is_empty() {
                    return unsupported("ORDER BY with count(*)");
                }
                let order = order
                    .iter()
                    .map(|item| plan.bind_order(binder, item))
                    .collect::<Result<_>>()?;
                binder.tables.clear();
                let offset = row_count(binder, offset.as_ref())?;
                plan.operation = Operation::Select(Select {
                    is_count,
                    order,
                    offset,
                    limit: row_count(binder, limit.as_ref())?,
                });
            }
            Action::Insert { columns, rows, key, on_conflict } => {
                let rows = values(binder, target(), columns, rows)?;
                if !key.is_empty()
                    && BTreeSet::from_iter(&target().targets(key)?)
                        != BTreeSet::from_iter(&target().key)
                {
                    fail!("42P10", "the columns of ON CONFLICT are not the primary key");
                }
                binder.tables = [scope, vec![("excluded", target())]].concat();
                let on_conflict = match on_conflict {
                    OnConflict::Fail => OnConflict::Fail,
                    OnConflict::Skip => OnConflict::Skip,
                    OnConflict::Update(assignments) => {
                        OnConflict::Update(changes(binder, target(), assignments)?)
                    }
                };
                plan.operation = Operation::Insert(rows, on_conflict);
                plan.bind_filter(binder, dml)?;
                binder.tables.pop();
                plan.bind_output(binder, &dml.output)?;
            }
            Action::Update(_) | Action::Delete => {
                binder.tables = scope;
                plan.bind_filter(binder, dml)?;
                plan.bind_output(binder, &dml.output)?;
                if let Action::Update(assignments) = &dml.action {
                    plan.operation = Operation::Update(changes(binder, target(), assignments)?);
                }
            }
        }
        Ok(plan)
    }

    pub(super) fn fold(&mut self, environment: &Environment) -> Result<()> {
        if let Operation::Update(changes) | Operation::Insert(_, OnConflict::Update(changes)) =
            &mut self.operation
        {
            changes.iter_mut().try_for_each(|(_, value)| value.fold(environment))?;
        }
        self.output.iter_mut().chain([&mut self.filter]).try_for_each(|expr| expr.fold(environment))
    }

    fn bind_filter(&mut self, binder: &mut Binder<'_>, dml: &Dml) -> Result<()> {
        if let Some(filter) = &dml.filter {
            self.filter = binder.condition(filter)?;
        }
        Ok(())
    }

    /// Returns whether it is `count(*)`.
    fn bind_select_list(&mut self, binder: &mut Binder<'_>, items: &[SelectItem]) -> Result<bool> {
        if let [item] = items
            && let Some((name, ast::Expr::Function(call))) = named(item)
            && ["count(*)", "count(1)"].contains(&&*call.to_string().to_ascii_lowercase())
        {
            return self.add_field(name, Expr::Column(0), Kind::Bigint.into()).map(|()| true);
        }
        self.bind_output(binder, items).map(|()| false)
    }

    fn bind_output(&mut self, binder: &mut Binder<'_>, items: &[SelectItem]) -> Result<()> {
        for item in items {
            if let Some((name, sql)) = named(item) {
                match binder.bind(sql)? {
                    value if value.of.kind == Kind::Unknown => {
                        self.add_field(name, binder.coerce(value, Kind::Text)?, Kind::Text.into())?
                    }
                    Typed { expr, of } => self.add_field(name, expr, of)?,
                }
                continue;
            }
            let Some((alias, table)) = binder.tables.first() else {
                fail!("42601", "{item} needs a table")
            };
            if !item.to_string().ends_with('*') {
                return unsupported(item);
            }
            match item {
                SelectItem::Wildcard(_) => {}
                SelectItem::QualifiedWildcard(
                    SelectItemQualifiedWildcardKind::ObjectName(name),
                    _,
                ) if last_name(name).as_deref() == Some(alias) => {}
                _ => fail!("42P01", "missing FROM-clause entry for {item}"),
            }
            for index in table.targets(&[])? {
                self.add_field(
                    table.columns[index].name.clone(),
                    Expr::Column(index),
                    table.columns[index].of,
                )?;
            }
        }
        Ok(())
    }

    fn add_field(&mut self, name: String, expr: Expr, of: Type) -> Result<()> {
        if self.fields.len() == COLUMNS_MAX {
            fail!("54011", "a result can have at most {COLUMNS_MAX} columns");
        }
        self.fields.push((name, of));
        self.output.push(expr);
        Ok(())
    }

    fn bind_order(&self, binder: &mut Binder<'_>, item: &OrderByExpr) -> Result<(usize, bool)> {
        let field = match &item.expr {
            ast::Expr::Identifier(name) => self.fields.iter().position(|of| of.0 == name_of(name)),
            other => other.to_string().parse::<usize>().ok().map(|number| number.wrapping_sub(1)),
        };
        let Typed { expr, of } =
            match field.map(|index| self.output.get(index).zip(self.fields.get(index))) {
                Some(Some((expr, (_, of)))) => Typed { expr: expr.clone(), of: *of },
                Some(None) => fail!("42P10", "ORDER BY position {item} is not in select list"),
                None => binder.bind(&item.expr)?,
            };
        binder.check_comparison(of, Comparisons::All)?;
        match (expr, &item.options.sort) {
            (Expr::Column(index), None | Some(OrderBySort::Asc)) => Ok((index, false)),
            (Expr::Column(index), Some(OrderBySort::Desc)) => Ok((index, true)),
            _ => unsupported(format!("ORDER BY {item}")),
        }
    }
}

fn values(
    binder: &mut Binder<'_>,
    table: &Definition,
    names: &[String],
    rows: &[Vec<OrDefault>],
) -> Result<Vec<Vec<Expr>>> {
    let targets = table.targets(names)?;
    let count = if names.is_empty() { targets.len().min(rows[0].len()) } else { names.len() };
    let omitted =
        Vec::from_iter((0..table.columns.len()).filter(|index| !targets[..count].contains(index)));
    crate::error::check_limit(
        "values in an INSERT",
        rows.len() * table.columns.len(),
        crate::limits::TERMS_MAX,
    )?;
    let bind_row = |given: &Vec<OrDefault>| {
        if given.len() != count {
            fail!("42601", "INSERT has {} expressions for {count} target columns", given.len());
        }
        let mut row = vec![Expr::Constant(Value::Null); table.columns.len()];
        for (index, sql) in
            targets.iter().zip(given).chain(omitted.iter().map(|index| (index, &None)))
        {
            row[*index] = binder.assignment(&table.columns[*index], sql.as_ref())?;
        }
        Ok(row)
    };
    rows.iter().map(bind_row).collect()
}

fn changes(
    binder: &mut Binder<'_>,
    table: &Definition,
    assignments: &[Assignment],
) -> Result<Vec<Change>> {
    let targets = table.targets(&Vec::from_iter(assignments.iter().map(|of| of.0.clone())));
    // Here PostgreSQL calls a repeated column a syntax error.
    let targets = targets.map_err(|error| {
        if error.state == "42701" { Error::new("42601", error.message) } else { error }
    })?;
    targets
        .into_iter()
        .zip(assignments)
        .map(|(index, (_, sql))| {
            Ok((index, binder.assignment(&table.columns[index], sql.as_ref())?))
        })
        .collect()
}

fn row_count(binder: &mut Binder<'_>, sql: Option<&ast::Expr>) -> Result<Expr> {
    let Some(sql) = sql else { return Ok(Expr::Constant(Value::Null)) };
    let count = binder.bind(sql)?;
    binder.coerce(count, Kind::Bigint)
}

/// `None` for a wildcard.
fn named(item: &SelectItem) -> Option<(String, &ast::Expr)> {
    match item {
        SelectItem::UnnamedExpr(sql) => {
            Some((own_name(sql).or_else(|| generic_name(sql)).unwrap_or("?column?".into()), sql))
        }
        SelectItem::ExprWithAlias { expr, alias } => Some((name_of(alias), expr)),
        _ => None,
    }
}

fn own_name(sql: &ast::Expr) -> Option<String> {
    use ast::Expr::*;
    match sql {
        Identifier(name) => Some(name_of(name)),
        CompoundIdentifier(names) => names.last().map(name_of),
        Function(call) => last_name(&call.name),
        AtTimeZone { .. } => Some("timezone".into()),
        Nested(expr) | Cast { expr, .. } | Case { else_result: Some(expr), .. } => own_name(expr),
        _ => None,
    }
}

fn generic_name(sql: &ast::Expr) -> Option<String> {
    use ast::Expr::*;
    match sql {
        Nested(inner) => generic_name(inner),
        Case { .. } => Some("case".into()),
        Cast { data_type, .. } | TypedString(ast::TypedString { data_type, .. }) => {
            Some(Type::from_sql(data_type).ok()?.kind.to_string())
        }
        _ => None,
    }
}

fn last_name(name: &ast::ObjectName) -> Option<String> {
    name.0.last()?.as_ident().map(name_of)
}
