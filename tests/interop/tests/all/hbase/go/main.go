// gohbase, which shares no code with hbase-client. The argument is the quorum.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	"github.com/tsuna/gohbase"
	"github.com/tsuna/gohbase/filter"
	"github.com/tsuna/gohbase/hrpc"
)

const table = "from_go"

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func equal(expected, actual any, what string) {
	if expected != actual {
		log.Fatalf("%s: expected %v, got %v", what, expected, actual)
	}
}

func cell(value string) map[string]map[string][]byte {
	return map[string]map[string][]byte{"d": {"q": []byte(value)}}
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 100*time.Second)
	defer cancel()
	families, splits := map[string]map[string]string{"d": nil}, hrpc.SplitKeys([][]byte{[]byte("row-050")})
	admin := gohbase.NewAdminClient(os.Args[1])
	equal(nil, admin.CreateTable(hrpc.NewCreateTable(ctx, []byte(table), families, splits)), "creating the table")

	client := gohbase.NewClient(os.Args[1], gohbase.FlushInterval(time.Millisecond))
	for row := range 100 {
		must(client.Put(must(hrpc.NewPutStr(ctx, table, fmt.Sprintf("row-%03d", row), cell(fmt.Sprint("v", row))))))
	}
	count := func(options ...func(hrpc.Call) error) (rows int) {
		scanner := client.Scan(must(hrpc.NewScanStr(ctx, table, options...)))
		for ; ; rows++ {
			result, err := scanner.Next()
			if err == io.EOF {
				return rows
			}
			must(result, err)
		}
	}
	equal(100, count(hrpc.NumberOfRows(30)), "a scan")
	rule := filter.NewBytesBytesPair([]byte("row-0?7"), []byte{0, 0, 0, 0, 0, 1, 0})
	equal(10, count(hrpc.Filters(filter.NewFuzzyRowFilter([]*filter.BytesBytesPair{rule}))), "a wildcard")

	must(client.Append(must(hrpc.NewAppStr(ctx, table, "row-007", cell("!")))))
	for expected, isSet := range map[string]bool{"v7": false, "v7!": true} {
		put := must(hrpc.NewPutStr(ctx, table, "row-007", cell("new")))
		equal(isSet, must(client.CheckAndPut(put, "d", "q", []byte(expected))), "a condition")
	}
	get := func() []*hrpc.Cell { return must(client.Get(must(hrpc.NewGetStr(ctx, table, "row-007")))).Cells }
	equal("new", string(get()[0].Value), "a get")
	equal(int64(5), must(client.Increment(must(hrpc.NewIncStrSingle(ctx, table, "n", "d", "q", 5)))), "a sum")
	must(client.Delete(must(hrpc.NewDelStr(ctx, table, "row-007", nil))))
	equal(0, len(get()), "a deleted row")
	_, err := client.Get(must(hrpc.NewGetStr(ctx, "absent", "row")))
	equal(gohbase.TableNotFound, err, "an absent table")
}
