//! Carries out a plan: reads and changes rows, and collects the result.

use core::ops::ControlFlow;
use std::collections::BTreeSet;

use millrace_client::gateway::StoredKey;

use super::plan::{Change, Operation, Plan, Select};
use super::{Context, Reply};
use crate::error::{Result, check_limit, fail, unsupported};
use crate::expr::Expr;
use crate::limits::RESULT_BYTES_MAX;
use crate::memory::Reservation;
use crate::syntax::OnConflict;
use crate::table::{Definition, Relation, Selection, distinct};
use crate::value::{Kind, Row, Value};

/// A row's old key, and the row under another.
type Move = (StoredKey, Row);

pub(super) struct Executor<'a> {
    cx: Context<'a>,
    filter: Expr,
    output: Vec<Expr>,
    result: Vec<Row>,
    result_bytes: usize,
    memory: Reservation,
    pub(super) row_count: usize,
}

pub(super) async fn run(
    cx: Context<'_>,
    mut plan: Plan,
    relation: Option<&mut Relation>,
) -> Result<Reply> {
    plan.fold(cx.environment)?;
    let mut executor = Executor { filter: plan.filter, output: plan.output, ..Executor::new(cx) };
    let command = match (plan.operation, relation) {
        (Operation::Select(select), relation) => {
            executor.select(relation.as_deref(), &select).await.map(|()| "SELECT")
        }
        (Operation::Insert(rows, on_conflict), Some(relation)) => {
            let rows = rows.iter().map(|row| executor.evaluate(row, &[])).collect::<Result<_>>()?;
            executor.insert(relation, rows, &on_conflict).await.map(|()| "INSERT 0")
        }
        (Operation::Update(changes), Some(relation)) => {
            executor.change(relation, Some(&changes)).await.map(|()| "UPDATE")
        }
        (Operation::Delete, Some(relation)) => {
            executor.change(relation, None).await.map(|()| "DELETE")
        }
        (_, None) => unreachable!("only a SELECT has no table"),
    };
    Ok(Reply {
        ignores_collation: false,
        tag: format!("{} {}", command?, executor.row_count),
        fields: plan.fields,
        rows: executor.result,
        memory: executor.memory,
    })
}

impl<'a> Executor<'a> {
    pub(super) fn new(cx: Context<'a>) -> Self {
        Self {
            cx,
            filter: Expr::Constant(Value::Boolean(true)),
            output: Vec::new(),
            result: Vec::new(),
            result_bytes: 0,
            memory: Reservation::default(),
            row_count: 0,
        }
    }

    pub(super) async fn insert(
        &mut self,
        relation: &mut Relation,
        mut rows: Vec<Row>,
        on_conflict: &OnConflict<Change>,
    ) -> Result<()> {
        let table = relation.definition.clone();
        if table.has_row_id() {
            rows.iter_mut().for_each(|row| row[0] = Value::Uuid(self.cx.environment.next_id()));
        }
        let keys = table.stored_keys(&rows)?;
        let sorted = distinct(&keys);
        let are_distinct = sorted.len() == rows.len();
        // New ids need no read, and neither do rows that replace any other. Such inserts never conflict.
        let is_blind =
            table.has_row_id() || (are_distinct && self.replaces_rows(&table, on_conflict));
        // The rows that this statement has not changed.
        let mut existing = relation.get(self.cx.tx, if is_blind { &[] } else { &sorted }).await?;
        if existing.is_empty() && are_distinct {
            for row in &rows {
                table.check_not_null(row)?;
                self.emit(row)?;
            }
            return match (&keys[..], &rows[..]) {
                ([key], [row]) => relation.write(key.clone(), Some(row)),
                _ => relation.write_many(keys, &rows),
            };
        }
        for (key, row) in keys.into_iter().zip(rows) {
            table.check_not_null(&row)?;
            match (existing.get(&key), on_conflict) {
                (None, _) if !relation.has_written(&key) => {
                    relation.write(key, Some(&row))?;
                    self.emit(&row)?;
                }
                (_, OnConflict::Fail) => return Err(table.duplicate(&row)),
                (_, OnConflict::Skip) => {}
                (None, OnConflict::Update(_)) => {
                    fail!("21000", "ON CONFLICT DO UPDATE command cannot affect row a second time")
                }
                (Some(old), OnConflict::Update(changes)) => {
                    let both = [old.clone(), row].concat();
                    if self.matches(&both)? {
                        existing.remove(&key);
                        let moved = self.update(relation, changes, &both)?;
                        self.finish_moves(relation, Vec::from_iter(moved)).await?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn select(&mut self, relation: Option<&Relation>, select: &Select) -> Result<()> {
        let offset = self.row_bound(&select.offset, "2201X")?.unwrap_or(0);
        let limit = self.row_bound(&select.limit, "2201W")?.unwrap_or(usize::MAX);
        let wanted_count = if select.is_count { usize::MAX } else { offset.saturating_add(limit) };
        if limit == 0 {
            return Ok(());
        }
        let tx = self.cx.tx;
        let source = relation.map(|of| (of, Selection::of(&of.definition, &self.filter)));
        let mut count = 0;
        let mut visit = |row: Row| {
            if self.matches(&row)? {
                count += 1;
                if count > offset && !select.is_count {
                    self.emit(&row)?;
                }
            }
            Ok(if count < wanted_count {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        };
        match source {
            Some((relation, selection)) => {
                let is_reverse = is_reverse(
                    &select.order,
                    relation.definition.key.split_at(selection.fixed_count),
                )?;
                match select.order.is_empty() {
                    true => relation.scan(tx, selection, false, wanted_count, visit).await?,
                    false => {
                        let scan =
                            relation.scan_sorted(tx, selection, is_reverse, wanted_count, visit);
                        Box::pin(scan).await?;
                    }
                }
            }
            None => drop(visit(Vec::new())?),
        }
        if select.is_count && offset == 0 {
            self.emit(&[Value::Integer(count as i64)])?;
        }
        Ok(())
    }

    /// Without changes, it deletes the rows.
    async fn change(&mut self, relation: &mut Relation, changes: Option<&[Change]>) -> Result<()> {
        let before = relation.clone();
        let selection = Selection::of(&before.definition, &self.filter);
        let mut moves = Vec::new();
        let scan = before.scan(self.cx.tx, selection, false, usize::MAX, |row| {
            match changes {
                _ if !self.matches(&row)? => {}
                Some(changes) => moves.extend(self.update(relation, changes, &row)?),
                None => {
                    relation.write(before.definition.stored_key(&row)?, None)?;
                    self.emit(&row)?;
                }
            }
            Ok(ControlFlow::Continue(()))
        });
        scan.await?;
        self.finish_moves(relation, moves).await
    }

    /// `input` begins with the old row. If the key changes, the row is still to be written.
    fn update(
        &mut self,
        relation: &mut Relation,
        changes: &[Change],
        input: &[Value],
    ) -> Result<Option<Move>> {
        let table = &relation.definition;
        let mut row = input[..table.columns.len()].to_vec();
        for (index, value) in changes {
            row[*index] = value.evaluate(input, self.cx.environment)?;
        }
        table.check_not_null(&row)?;
        self.emit(&row)?;
        let key = table.stored_key(input)?;
        if table.key.iter().any(|at| input[*at] != row[*at]) {
            return self.reserve(&row).map(|()| Some((key, row)));
        }
        relation.write(key, Some(&row)).map(|()| None)
    }

    /// As in PostgreSQL, keys must be unique after each row.
    async fn finish_moves(&self, relation: &mut Relation, moves: Vec<Move>) -> Result<()> {
        if moves.is_empty() {
            return Ok(());
        }
        let (old_keys, rows): (Vec<_>, Vec<_>) = moves.into_iter().unzip();
        let keys = relation.definition.stored_keys(&rows)?;
        let mut existing = relation.get(self.cx.tx, &distinct(&keys)).await?;
        for ((old_key, key), row) in old_keys.into_iter().zip(keys).zip(rows) {
            if existing.contains_key(&key) || relation.has_written(&key) {
                return Err(relation.definition.duplicate(&row));
            }
            existing.remove(&old_key);
            relation.write(old_key, None)?;
            relation.write(key, Some(&row))?;
        }
        Ok(())
    }

    /// Whether the result of an upsert is the inserted row, whatever row it finds.
    fn replaces_rows(&self, table: &Definition, on_conflict: &OnConflict<Change>) -> bool {
        let (OnConflict::Update(changes), Expr::Constant(Value::Boolean(true))) =
            (on_conflict, &self.filter)
        else {
            return false;
        };
        let is_excluded = |(index, value): &Change| {
            value.copied_column(table.columns[*index].of) == Some(table.columns.len() + index)
        };
        // Equal numbers can differ in their scale, or in the sign of zero.
        let is_same_anyway = |index: &usize| {
            table.key.contains(index)
                && !matches!(
                    table.columns[*index].of.kind,
                    Kind::Numeric | Kind::Real | Kind::Double
                )
        };
        let changed = BTreeSet::from_iter(changes.iter().map(|(index, _)| *index));
        // Otherwise only a read would notice a column that is added meanwhile.
        self.cx.tx.commit_checks_tables()
            && changes.iter().all(is_excluded)
            && (0..table.columns.len())
                .all(|index| changed.contains(&index) || is_same_anyway(&index))
    }

    fn evaluate(&self, exprs: &[Expr], row: &[Value]) -> Result<Row> {
        let mut bytes = 0;
        let values = exprs.iter().map(|expr| {
            let value = expr.evaluate(row, self.cx.environment)?;
            bytes += value.memory_bytes();
            check_limit("bytes in a row", bytes, RESULT_BYTES_MAX).map(|()| value)
        });
        values.collect()
    }

    fn emit(&mut self, row: &[Value]) -> Result<()> {
        self.row_count += 1;
        if !self.output.is_empty() {
            let values = self.evaluate(&self.output, row)?;
            self.reserve(&values)?;
            self.result.push(values);
        }
        Ok(())
    }

    fn reserve(&mut self, row: &[Value]) -> Result<()> {
        self.result_bytes += row.iter().map(Value::memory_bytes).sum::<usize>();
        check_limit("bytes in a result", self.result_bytes, RESULT_BYTES_MAX)?;
        self.memory.grow_to(self.result_bytes)
    }

    fn matches(&self, row: &[Value]) -> Result<bool> {
        Ok(self.filter.evaluate(row, self.cx.environment)?.is_true())
    }

    fn row_bound(&self, bound: &Expr, state: &'static str) -> Result<Option<usize>> {
        match bound.evaluate(&[], self.cx.environment)? {
            Value::Integer(count @ 0..) => Ok(Some(count as usize)),
            Value::Null => Ok(None),
            _ => fail!(state, "LIMIT and OFFSET must not be negative"),
        }
    }
}

/// The direction of a scan, given the key's columns that have one value and its others.
fn is_reverse(order: &[(usize, bool)], (fixed, free): (&[usize], &[usize])) -> Result<bool> {
    let mut order = order.iter().filter(|(column, _)| !fixed.contains(column)).peekable();
    let is_reverse = order.peek().is_some_and(|first| first.1);
    if order.zip(free).any(|(item, column)| *item != (*column, is_reverse)) {
        return unsupported("ORDER BY other than the primary key, in one direction,");
    }
    Ok(is_reverse)
}
