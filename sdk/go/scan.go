package millrace

import (
	"bytes"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "millrace/millracev1"
)

const pageRows = 1000

// Scan returns the rows of a table, prefix or range: all of them, unless the query has a limit.
// Rows that this attempt has written have no position. Scan a typed table before writing to it.
func (tx *Tx) Scan(query *pb.Query) ([]*pb.Row, error) {
	tx.checkOpen()
	missing := int64(math.MaxInt64)
	if query.Limit != nil {
		missing = int64(*query.Limit)
	}
	var rows []*pb.Row
	for rest := proto.CloneOf(query); missing > 0; {
		rest.Limit = new(uint32(min(missing, pageRows)))
		result, err := tx.read(rest)
		if err != nil {
			return nil, err
		}
		covered, more := proto.CloneOf(rest), result.More && query.Key == nil
		if more {
			last := present(result.Rows[len(result.Rows)-1].Key)
			if query.Reverse {
				covered.Begin, rest.End = last, last
			} else {
				next := append(last, 0)
				covered.End, rest.Begin = next, next
			}
		}
		page := result.Rows
		isInTable := func(write *pb.Write) bool { return write.Table == query.Table }
		if !result.GetIsTyped() {
			page = tx.withOwnWrites(covered, page)
		} else if slices.ContainsFunc(tx.request.Writes, isInTable) {
			return nil, newError("unsupported", "scan the typed table %s before writing to it", query.Table)
		}
		rows = append(rows, page[:min(int64(len(page)), missing)]...)
		missing -= int64(len(page))
		if !more {
			break
		}
	}
	return rows, nil
}

// withOwnWrites takes all stored rows of the query's range.
func (tx *Tx) withOwnWrites(query *pb.Query, rows []*pb.Row) []*pb.Row {
	rows = slices.DeleteFunc(rows, func(row *pb.Row) bool {
		return tx.writes[rowKey{query.Table, string(row.Key)}] != nil
	})
	for _, write := range tx.request.Writes {
		if write.Table == query.Table && !write.Delete && selects(query, write.Key) {
			rows = append(rows, &pb.Row{Key: bytes.Clone(write.Key), Value: bytes.Clone(write.Value)})
		}
	}
	slices.SortFunc(rows, func(a, b *pb.Row) int { return bytes.Compare(a.Key, b.Key) })
	if query.Reverse {
		slices.Reverse(rows)
	}
	return rows
}

func selects(query *pb.Query, key []byte) bool {
	return (query.Key == nil || bytes.Equal(key, query.Key)) &&
		bytes.HasPrefix(key, query.Prefix) &&
		bytes.Compare(key, query.Begin) >= 0 &&
		(query.End == nil || bytes.Compare(key, query.End) < 0)
}
