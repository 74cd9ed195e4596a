package examples

import (
	"context"
	"encoding/json"
	"errors"

	"millrace"
	pb "millrace/millracev1"
)

// ErrInsufficientFunds refuses a transfer.
var ErrInsufficientFunds = errors.New("insufficient funds")

// Accounts is an event store. Each account is an aggregate with its own stream.
type Accounts struct{ Client *millrace.Client }

// Account is the state after the events before NextOffset.
type Account struct {
	Stream     string
	NextOffset uint64
	Balance    int64
}

// Entry is an account's event. Balance is the one after it, as on a bank statement.
type Entry struct {
	Reference       string
	Amount, Balance int64
}

// Open creates an account, unless it exists.
func (a Accounts) Open(ctx context.Context, stream string, deposit int64) error {
	if _, err := a.Client.CreateStream(ctx, stream); err != nil {
		return err
	}
	// Otherwise a projection's checkpoint would trim the events.
	if err := a.Client.SetRetention(ctx, &pb.SetRetentionRequest{Name: stream, Forever: true}); err != nil {
		return err
	}
	request := &pb.TransactRequest{}
	Account{Stream: stream}.addEntry(request, "opened", deposit)
	_, err := a.Client.Transact(ctx, request)
	return err
}

// Load applies the events that the account has not seen yet.
func (a Accounts) Load(ctx context.Context, account *Account) error {
	for {
		request := &pb.ReadStreamRequest{Stream: account.Stream, Offset: new(account.NextOffset)}
		page, err := a.Client.ReadStream(ctx, request)
		if err != nil {
			return err
		}
		for _, record := range page.Records {
			var entry Entry
			if err := json.Unmarshal(record.Value, &entry); err != nil {
				return err
			}
			account.Balance += entry.Amount
			account.NextOffset = record.Offset + 1
		}
		if !page.More {
			return nil
		}
	}
}

// Transfer appends to both accounts or to neither. If either has changed since its load, it decides again.
func (a Accounts) Transfer(ctx context.Context, reference, from, to string, amount int64) error {
	if from == to || amount <= 0 {
		return errors.New("a transfer needs two accounts and a positive amount")
	}
	payer, payee := &Account{Stream: from}, &Account{Stream: to}
	for {
		if err := errors.Join(a.Load(ctx, payer), a.Load(ctx, payee)); err != nil {
			return err
		}
		if payer.Balance < amount {
			return ErrInsufficientFunds
		}
		request := &pb.TransactRequest{}
		payer.addEntry(request, reference, -amount)
		payee.addEntry(request, reference, amount)
		if response, err := a.Client.Transact(ctx, request); err != nil || response.Committed {
			return err
		}
	}
}

// addEntry adds an event to the request, on the condition that it gets the account's next offset.
func (a Account) addEntry(request *pb.TransactRequest, reference string, amount int64) {
	// Encoding text and integers cannot fail.
	value, _ := json.Marshal(Entry{reference, amount, a.Balance + amount})
	unchanged := &pb.Condition{Stream: a.Stream, NextOffset: &a.NextOffset}
	request.Conditions = append(request.Conditions, unchanged)
	request.Appends = append(request.Appends, &pb.Event{Stream: a.Stream, Value: value})
}
