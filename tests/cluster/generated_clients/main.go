// Uses the Go client of openapi-generator.
package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"

	client "github.com/GIT_USER_ID/GIT_REPO_ID"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](result T, _ *http.Response, err error) T {
	check(err)
	return result
}

func report[T any](_ T, _ *http.Response, err error) {
	problem := err.(*client.GenericOpenAPIError).Model().(client.Problem)
	fmt.Println("error", problem.Status, problem.Code)
}

func main() {
	configuration := client.NewConfiguration()
	configuration.Servers[0].URL = os.Getenv("URL")
	api, ctx, text := client.NewAPIClient(configuration).DefaultAPI, context.Background(), client.PtrString

	// The generator represents bytes as files.
	fileOf := func(value string) *os.File {
		check(os.WriteFile("value", []byte(value), 0o600))
		file, err := os.Open("value")
		check(err)
		return file
	}
	put := func(key, value string) client.ApiPutKeyRequest {
		return api.PutKey(ctx, key).Body(fileOf(value))
	}
	get := func(key string) string {
		file := must(api.GetKey(ctx, key).Execute())
		defer os.Remove(file.Name())
		value, err := io.ReadAll(file)
		check(err)
		return fmt.Sprintf("%x", value)
	}

	key := "app/a b/text"
	must(put(key, `"ä"`).Execute())
	fmt.Println("get", key, get(key))
	key = "app/binary"
	revision := must(put(key, "\x00\xff\n").Execute()).Revision
	fmt.Println("get", key, get(key))
	items := must(api.ListKeys(ctx).Prefix("app/").Execute()).KeyPage.Items
	fmt.Println("list", items[0].GetKey()+","+items[1].GetKey())

	swapped := must(put(key, "new").IfRevision(revision).Execute())
	fmt.Println("swap", get(key))
	report(put(key, "late").IfRevision(revision).Execute())

	result := must(api.Transact(ctx).TransactionBody(client.TransactionBody{
		Compare: []client.CompareBody{
			{Key: &key, Target: "mod_revision", Value: &client.CompareBodyValue{Int64: &swapped.Revision}},
		},
		Success: []client.OperationBody{
			{Put: &client.PutBody{Key: &key, Value: text("done")}},
			{Get: &client.GetBody{Key: text("missing")}},
		},
	}).Execute())
	fmt.Println("transaction", len(result.Responses), get(key))

	take := api.TakeLock(ctx, "jobs/nightly")
	lock := must(take.LockBody(client.LockBody{Ttl: &client.LockBodyTtl{String: text("10m")}}).Execute())
	report(take.LockBody(*client.NewLockBody()).Execute())
	if must(api.ReleaseLock(ctx, "jobs/nightly").Token(lock.Token).Execute()).Released {
		fmt.Println("released")
	}
	must(api.ChangeKey(ctx, "visits").Op("incr").Execute())
	must(api.ChangeKey(ctx, "visits").Op("touch").Ttl("1h").Execute())
	must(api.ChangeKeyByQuery(ctx).Key("visits").Op("append").Body(fileOf("2")).Execute())
	fmt.Println("changed", get("visits"))
	report(api.GetKey(ctx, "missing").Execute())
}
