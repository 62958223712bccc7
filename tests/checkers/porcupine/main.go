// Checks single-row histories with Porcupine, as a reference for the Rust linearizability checker. Each input line is a
// JSON array of operations (docs/internals/formats/history.md). Each output line is `true` or `false`.
//
// The model is written independently of the Rust one. An operation with an unknown outcome returns at the end of time
// with any response: taking effect last is equivalent to never taking effect.
//
// A column that is incremented or appended to has server timestamps. Only its newest value is known, and nothing else
// may put there.
package main

import (
	"bufio"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"os"
	"sort"
	"strconv"
	"strings"

	"github.com/anishathalye/porcupine"
)

type column struct {
	Family    string `json:"family"`
	Qualifier string `json:"qualifier"`
}

func (c column) place() string {
	return c.Family + "\x00" + c.Qualifier
}

type timestamps struct {
	From int64 `json:"from"`
	To   int64 `json:"to"`
}

type mutation struct {
	Do string `json:"do"`
	column
	Timestamp  int64       `json:"timestamp"`
	Value      string      `json:"value"`
	Timestamps *timestamps `json:"timestamps"`
}

type cell struct {
	column
	Timestamp int64  `json:"timestamp"`
	Value     string `json:"value"`
}

// Either the word "exists" or the expected newest value of a column.
type predicate struct {
	exists bool
	Newest struct {
		Column column `json:"column"`
		Value  string `json:"value"`
	} `json:"newest"`
}

func (p *predicate) UnmarshalJSON(text []byte) error {
	if string(text) == `"exists"` {
		p.exists = true
		return nil
	}
	type plain predicate
	return json.Unmarshal(text, (*plain)(p))
}

type operation struct {
	Action struct {
		Kind       string     `json:"kind"`
		Mutations  []mutation `json:"mutations"`
		Predicate  *predicate `json:"predicate"`
		OnMatch    []mutation `json:"on_match"`
		OnMismatch []mutation `json:"on_mismatch"`
		Column     *column    `json:"column"`
		Latest     *int       `json:"latest"`
		By         int64      `json:"by"`
		Value      string     `json:"value"`
	} `json:"action"`
	Call     int64  `json:"call"`
	Returned *int64 `json:"returned"`
	Outcome  string `json:"outcome"`
	Seen     *struct {
		Cells   []cell `json:"cells"`
		Matched *bool  `json:"matched"`
	} `json:"seen"`
	// The row's columns that are incremented or appended to.
	counters map[string]bool
}

// A row: plain cells by column and timestamp, and the bytes of each counter.
type row struct {
	cells    map[string]map[int64]string
	counters map[string]string
}

func empty() row {
	return row{map[string]map[int64]string{}, map[string]string{}}
}

func (r row) put(at string, timestamp int64, value string) {
	if r.cells[at] == nil {
		r.cells[at] = map[int64]string{}
	}
	r.cells[at][timestamp] = value
}

func (r row) copy() row {
	next := empty()
	for at, cells := range r.cells {
		for timestamp, value := range cells {
			next.put(at, timestamp, value)
		}
	}
	maps.Copy(next.counters, r.counters)
	return next
}

func (m mutation) deletes(at string) bool {
	switch m.Do {
	case "delete_row":
		return true
	case "delete_family":
		return strings.HasPrefix(at, m.Family+"\x00")
	case "delete_column":
		return at == m.place()
	}
	panic("a mutation that this model does not know: " + m.Do)
}

func (r row) apply(mutations []mutation) row {
	next := r.copy()
	for _, m := range mutations {
		if m.Do == "put" {
			next.put(m.place(), m.Timestamp, m.Value)
			continue
		}
		for at, cells := range next.cells {
			for timestamp := range cells {
				if m.deletes(at) && (m.Timestamps == nil || (m.Timestamps.From <= timestamp && timestamp <= m.Timestamps.To)) {
					delete(cells, timestamp)
				}
			}
			if len(cells) == 0 {
				delete(next.cells, at)
			}
		}
		for at := range next.counters {
			if m.deletes(at) {
				delete(next.counters, at)
			}
		}
	}
	return next
}

// The bytes of a column's newest value.
func (r row) newest(c column) (string, bool) {
	if value, found := r.counters[c.place()]; found {
		return value, true
	}
	newest, value, found := int64(math.MinInt64), "", false
	for timestamp, v := range r.cells[c.place()] {
		if timestamp >= newest {
			newest, value, found = timestamp, bytes(v), true
		}
	}
	return value, found
}

func (r row) holds(p *predicate) bool {
	if p.exists {
		return len(r.cells)+len(r.counters) > 0
	}
	value, found := r.newest(p.Newest.Column)
	return found && value == bytes(p.Newest.Value)
}

// The expected result of a read as text, restricted by its column and version limit.
func (r row) text(only *column, latest *int) string {
	var lines []string
	for at, cells := range r.cells {
		var of []int64
		for timestamp := range cells {
			of = append(of, timestamp)
		}
		sort.Slice(of, func(a, b int) bool { return of[a] > of[b] })
		if latest != nil && len(of) > *latest {
			of = of[:*latest]
		}
		for _, timestamp := range of {
			if only == nil || only.place() == at {
				lines = append(lines, at+"\x00"+strconv.FormatInt(timestamp, 10)+"\x00"+cells[timestamp])
			}
		}
	}
	for at, value := range r.counters {
		if only == nil || only.place() == at {
			lines = append(lines, at+"\x00#"+value)
		}
	}
	sort.Strings(lines)
	return strings.Join(lines, "\n")
}

// The actual result, in the same form.
func shown(cells []cell, counters map[string]bool) string {
	seen := empty()
	newest := map[string]int64{}
	for _, c := range cells {
		if !counters[c.place()] {
			seen.put(c.place(), c.Timestamp, c.Value)
			continue
		}
		if last, found := newest[c.place()]; !found || c.Timestamp > last {
			newest[c.place()], seen.counters[c.place()] = c.Timestamp, bytes(c.Value)
		}
	}
	return seen.text(nil, nil)
}

// Decodes the history's percent-encoding.
func bytes(text string) string {
	var out []byte
	for i := 0; i < len(text); i++ {
		if text[i] != '%' {
			out = append(out, text[i])
			continue
		}
		n, err := strconv.ParseUint(text[i+1:i+3], 16, 8)
		if err != nil {
			panic(err)
		}
		out = append(out, byte(n))
		i += 2
	}
	return string(out)
}

// The result of an increment or append. False if the server rejects it because a counter is not eight bytes
// or would overflow.
func (op operation) changed(old string, found bool) (string, bool) {
	if op.Action.Kind == "append" {
		return old + bytes(op.Action.Value), true
	}
	if !found {
		old = strings.Repeat("\x00", 8)
	}
	if len(old) != 8 {
		return "", false
	}
	before := int64(binary.BigEndian.Uint64([]byte(old)))
	count := before + int64(op.Action.By)
	if (count < before) != (op.Action.By < 0) {
		return "", false
	}
	return string(binary.BigEndian.AppendUint64(nil, uint64(count))), true
}

func step(state, input, output any) (bool, any) {
	r, op := state.(row), input.(operation)
	ok := op.Outcome == "ok"
	switch op.Action.Kind {
	case "write":
		return true, r.apply(op.Action.Mutations)
	case "read":
		return r.text(op.Action.Column, op.Action.Latest) == shown(op.Seen.Cells, op.counters), r
	case "check_and_mutate":
		matched := r.holds(op.Action.Predicate)
		if ok && *op.Seen.Matched != matched {
			return false, r
		}
		if matched {
			return true, r.apply(op.Action.OnMatch)
		}
		return true, r.apply(op.Action.OnMismatch)
	case "increment", "append":
		old, found := r.newest(*op.Action.Column)
		value, accepted := op.changed(old, found)
		if !accepted {
			return !ok, r
		}
		if ok && bytes(op.Seen.Cells[0].Value) != value {
			return false, r
		}
		next := r.copy()
		next.counters[op.Action.Column.place()] = value
		return true, next
	}
	panic("an operation that this model does not know: " + op.Action.Kind)
}

func main() {
	model := porcupine.Model{
		Init:  func() any { return empty() },
		Step:  step,
		Equal: func(a, b any) bool { return a.(row).text(nil, nil) == b.(row).text(nil, nil) },
	}
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 1<<24)
	out := bufio.NewWriter(os.Stdout)
	defer out.Flush()
	for lines.Scan() {
		var operations []operation
		if err := json.Unmarshal(lines.Bytes(), &operations); err != nil {
			panic(err)
		}
		counters := map[string]bool{}
		for _, op := range operations {
			if op.Action.Kind == "increment" || op.Action.Kind == "append" {
				counters[op.Action.Column.place()] = true
			}
		}
		var history []porcupine.Operation
		for client, op := range operations {
			op.counters = counters
			end := int64(math.MaxInt64)
			if op.Outcome == "ok" {
				end = *op.Returned
			}
			history = append(history, porcupine.Operation{ClientId: client, Input: op, Call: op.Call, Output: nil, Return: end})
		}
		fmt.Fprintln(out, porcupine.CheckOperations(model, history))
	}
}
