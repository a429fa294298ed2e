/* Batch and model files as people save them, and control characters in seqctl's output. */
#include "client/ctl/common/table.h"
#include "client/ctl/plan/plan.h"
#include "client/ctl/plan/plan_known.h"
#include "tests/support/tmp.h"

// clang-format off
#include <setjmp.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdint.h>
#include <cmocka.h>
// clang-format on
#include <stdlib.h>
#include <string.h>

#define COUNT(rows) (sizeof(rows) / sizeof((rows)[0]))

static struct tmp tmp;
static struct ctl ctl;
static struct error error;
static struct plan_batch batch;
static struct plan_known known;
static char path[TMP_PATH_MAX];
static char printed[8192]; /* on both streams */

static int set_up(void **state)
{
    (void)state;
    tmp_make(&tmp);
    ctl = (struct ctl){.plan = {.batch = path, .ranks = 16}};
    ctl.out = ctl.err = fmemopen(printed, sizeof(printed), "w");
    return ctl.out ? setvbuf(ctl.out, NULL, _IONBF, 0) : -1;
}

static int tear_down(void **state)
{
    (void)state;
    tmp_remove(&tmp);
    return fclose(ctl.out);
}

static void write_file(const char *name, const char *text)
{
    (void)tmp_write(&tmp, path, name, text);
    assert_int_equal(fseek(ctl.out, 0, SEEK_SET), 0);
    memset(printed, 0, sizeof(printed));
    error = (struct error){0};
}

static void read_batch(const char *text, int status)
{
    write_file("batch", text);
    if (plan_batch_read(&batch, &ctl, &error) != status) {
        fail_msg("%s\ngave status %d: %s", text, error.exit_status, error.cause);
    }
}

static void read_model(const char *text, int status)
{
    write_file("model", text);
    ctl.plan.model = path;
    const int got = plan_known_read(&known, &ctl, &batch, &error);
    plan_known_deinit(&known);
    if (got != status) {
        fail_msg("%s\ngave status %d: %s", text, got, error.cause);
    }
}

/* An empty @part expects an empty @text. */
static void assert_has(const char *text, const char *part)
{
    if (*part ? !strstr(text, part) : *text != '\0') {
        fail_msg("expected \"%s\" in \"%s\"", part, text);
    }
}

static void every_form_of_a_batch_gives_the_same_sequences(void **state)
{
    static const char *const rows[][2] = {
        {"\uFEFF{\"tokens\":7000,\"mask\":\"causal\"}\r\n{\"tokens\":100}\r\n", ""},
        {"{\"tokens\":7000,\"mask\":\"causal\"}\r{\"tokens\":100}", ""},
        {"{\"Tokens\":7000.0,\"MASK\":\" Causal\"}\n{\"tokens \":\"1e2\"}", ""},
        {"{\"tokens\":7000,\"frames\":null,\"mask\":\"causal\"}\n{\"tokens\":100,\"mask\":null}",
         ""},
        {"[{\"tokens\":7000,\"mask\":\"causal\"},{\"tokens\":100}]", ""},
        {"# two\n[\n {\n  \"tokens\": 7000,\n  \"mask\": \"causal\"\n },\n {\n  \"tokens\": 100\n "
         "},\n]\n",
         ""},
        {"{\n \"tokens\": 7000,\n \"mask\": \"causal\"\n}\n// short\n{\n \"tokens\": 100\n}\n", ""},
        {"{\"id\":18446744073709551615,\"tokens\":7000,\"mask\":\"causal\"}\n{\"id\":2,\"tokens\":"
         "100}",
         "ignored \"id\"\n"},
        {"{\"tokens\":7000,\"mask\":\"causal\",\"text\":\"Hi\"}\n{\"tokens\":100,\"task\":\"qa\","
         "\"weight\":2,\"content\":\"x\"}",
         "ignored \"text\", \"task\", \"weight\", \"content\"\n"},
        {"{\"tokens\":7000, // "
         "7\"\n\"mask\":\"causal\",}\n{\"tokens\":100,\"context\":NaN,\"//\\\"#\":-Infinity}",
         "ignored \"//\"#\"\n"},
        {"Tokens\n,tokens,mask\n1,7000,causal\n2,100,\n", "ignored \"\"\n"},
        {"tokens,mask\n7000,causal\n100,\n", ""},
        {"Tokens\n\nTOKENS;Mask;;\n7000,0;causal;;\n;;;\n100;NaN;;\n", ""},
        {"Batch 7, \"long\"\nmask\ttokens\ncausal\t7000\n\t100", ""},
        {"tokens | mask\n7000 | \"causal\"\n# second file\ntokens | mask\n100 | full\n", ""},
        {"id,tokens,mask\n#1,7000,causal\n\"a \"\"b\"\",\nc\",100,\n", "ignored \"id\"\n"},
    };

    (void)state;
    for (size_t i = 0; i < COUNT(rows); i++) {
        read_batch(rows[i][0], EX_OK);
        assert_int_equal(batch.count, 2);
        assert_int_equal(batch.sequences[0].tokens, 7000);
        assert_int_equal(batch.sequences[0].mask, SEQSYNC_MASK_CAUSAL);
        assert_int_equal(batch.sequences[1].tokens, 100);
        assert_int_equal(batch.sequences[1].mask, SEQSYNC_MASK_FULL);
        assert_has(printed, rows[i][1]);
        assert_ptr_equal(strchr(printed, '\n'), strrchr(printed, '\n'));
    }
}

static void an_ambiguous_batch_is_refused_with_line_and_cause(void **state)
{
    static const char *const rows[][3] = {
        {"{\"tokens\":1}\n{\"frames\":4,\"height\":0,\"width\":8,\"text\":77}", "line 2 ",
         "\"height\" is 0, but must be a whole number from 1"},
        {"[\n{\"tokens\":1},\n{\n\"tokens\":7.5}]", "line 3 ", "\"tokens\" is 7.5"},
        {"[{\"tokens\":1},\n{\"tokens\":2}", "line 2 ", "ends before the ]"},
        {"{\"tokens\":1}\n{\n\"tokens\" 2}", "line 2 ", "invalid JSON on line 3"},
        {"[100, 200]", "line 1 ", "expected a JSON object"},
        {"100\n200\n", "line 1 ", "such as {\"tokens\": 70000}"},
        {"{\"tokens\":null}", "line 1 ", "neither \"tokens\" nor"},
        {"{\"frames\":33,\"height\":32}", "line 1 ", "without their \"height\" and \"width\""},
        {"{\"tokens\":1,\"Tokens\":2}", "line 1 ", "different values"},
        {"{\"token\":30}", "line 1 ", "did you mean \"tokens\""},
        {"{\"tokens\":30,\"maks\":\"causal\"}", "line 1 ", "did you mean \"mask\""},
        {"{\"tokens\":30,\"attention_mask\":\"causal\"}", "line 1 ", "did you mean \"mask\""},
        {"{\"frames\":1,\"height\":1,\"width\":1,\"context_len\":3}", "line 1 ",
         "did you mean \"context\""},
        {"{\"frames\":1,\"height\":1,\"width\":1,\"txt\":3}", "line 1 ", "did you mean \"text\""},
        {"{\"tokens\":30,\"causal\":true}", "line 1 ", "\"mask\": \"causal\""},
        {"{\"frames\":510,\"height\":1080,\"width\":1920}", "line 1 ", "--compression"},
        {"path,num_frames,height,width\na,51,480,854\n", "line 2 ", "--compression"},
        {"frames,height,width,text\n1,1,1,77\n1,1,1,7o\n", "line 3 ", "\"text\" is \"7o\""},
        {"id;tokens\n\"a\nb\";1\nc;7.000\n", "line 4 ", "thousands separator"},
        {"tokens\n5\n#DIV/0!\n", "line 3 ", "\"#DIV/0!\""},
        {"{\"tokens\":5,\"context\":Infinity}", "line 1 ", "\"context\" is \"inf\""},
        {"tokens\n7,000\n", "line 2 ", "has 2 cells, but the header has 1"},
        {"id,tokens,context\n7000,77\n", "line 2 ", "has 2 cells, but the header has 3"},
        {"id,tokens\n\"a,1\nb,2\n", "line 2 ", "unmatched quote"},
        {"tokens,Causal\n7000,true\n", "line 2 ", "write \"mask\": \"causal\""},
        {"7000\n8000\ntokens\n9000\n", "line 1 ", "header"},
        {"id,tokens\na,1\nTotal,1\n", "line 3 ", "sum of other rows"},
        {"Title\ntokens,Tokens\n1,2\n", "line 2 ", "twice"},
    };

    (void)state;
    for (size_t i = 0; i < COUNT(rows); i++) {
        read_batch(rows[i][0], EX_DATAERR);
        assert_has(error.message, rows[i][1]);
        assert_has(error.cause, rows[i][2]);
    }
    ctl.plan.batch = "/dev/zero";
    assert_int_equal(plan_batch_read(&batch, &ctl, &error), EX_DATAERR);
    assert_has(error.message, "line 1 has only NUL bytes");
}

static void csv_cells_hold_text_counts_and_rectangles(void **state)
{
    (void)state;
    read_batch("frames,height,width,text,mask\n2,3,4,77,\"[[0,4.0,0,5]]\"\n", EX_OK);
    assert_int_equal(batch.sequences[0].tokens, 2 * 3 * 4 + 77);
    assert_int_equal(batch.rectangle_count, 1);
    assert_int_equal(batch.rectangles[0].k_end, 5);
    assert_has(printed, "");
}

static void compression_turns_pixels_into_tokens(void **state)
{
    static const char csv[] = "path,text,num_frames,height,width\na.mp4,1984,51,480,854\n"
                              "b.mp4,\"a cat, sitting\",1,720,1280\n";

    (void)state;
    ctl.plan.compression = "4,16,16";
    read_batch(csv, EX_OK);
    assert_int_equal(batch.sequences[0].tokens, 13 * 30 * 54);
    assert_int_equal(batch.sequences[1].tokens, 45 * 80);
    assert_has(printed, "ignored \"path\", \"text\"\n");
    ctl.plan.compression = "3.4x16x16";
    read_batch(csv, EX_OK);
    assert_int_equal(batch.sequences[0].tokens, 15 * 30 * 54);
    ctl.plan.compression = "4,16";
    read_batch(csv, EX_USAGE);
    ctl.plan.compression = "4,0,16";
    read_batch(csv, EX_USAGE);
}

static void pixels_taken_as_tokens_draw_warnings(void **state)
{
    (void)state;
    ctl.plan.ranks = 2;
    ctl.format = CTL_NAME;
    write_file("batch", "{\"frames\":51,\"height\":480,\"width\":854}");
    assert_int_equal(plan_run(&ctl, &error), EX_OK);
    assert_has(printed, "look like pixels; if they are, pass --compression");
    assert_has(printed, "default step timeout of 5 min");
    ctl.plan.compression = "4,16,16";
    write_file("batch", "{\"frames\":51,\"height\":480,\"width\":854}");
    assert_int_equal(plan_run(&ctl, &error), EX_OK);
    assert_string_equal(printed, "0\n1\n");
}

#define FOUR_LAYERS "{\"num_hidden_layers\":4,\"num_attention_heads\":8,\"head_dim\":64,"

static void the_assumed_speed_is_named(void **state)
{
    (void)state;
    ctl.plan.ranks = 2;
    write_file("batch", "{\"tokens\":512}");
    assert_int_equal(plan_run(&ctl, &error), EX_OK);
    assert_has(printed, "the times assume 50 GFLOP/s");
}

static void the_most_blocks_are_accepted(void **state)
{
    (void)state;
    read_batch("{\"tokens\":8388608,\"mask\":\"blocks:2\"}", EX_OK);
}

static void model_files_and_hugging_face_configurations_are_read(void **state)
{
    /* The file; its layers, heads, heads_kv, head_dim and element_bytes; the note. */
    static const char *const rows[][3] = {
        {"\uFEFF{\"Layers\":28.0,\r\n\"Head Dim\":\"128\",\"heads\":null}", "28 8 8 128 4", ""},
        {"{\"layers\":2,\"name\":\"small\"}", "2 8 8 64 4", "ignored \"name\"\n"},
        {"{\"num_hidden_layers\":32,\"num_attention_heads\":32,\"num_key_value_heads\":8,\"hidden_"
         "size\":4096,\"vocab_size\":9}",
         "32 32 8 128 4", "heads_kv 8, head_dim 128"},
        {"{\"num_hidden_layers\":32,\"num_attention_heads\":32,\"num_key_value_heads\":8,\"hidden_"
         "size\":4096,\"head_dim\":256,\"torch_dtype\":\"bfloat16\"}",
         "32 32 8 256 2", "element_bytes 2"},
        {"{\"dtype\":\"float16\",\"vision_config\":{\"hidden_size\":9},\"text_config\":{\"num_"
         "hidden_layers\":32,\"num_attention_heads\":32,\"num_key_value_heads\":8,\"hidden_size\":"
         "4096,\"dtype\":null}}",
         "32 32 8 128 2", "layers 32"},
        {"{\"num_hidden_layers\":32,\"num_attention_heads\":32,\"num_key_value_heads\":8,\"hidden_"
         "size\":4096,\"sliding_window\":4096,\"model_type\":\"mistral\"}",
         "32 32 8 128 4", "32 of these layers have the mask window:4096"},
        {FOUR_LAYERS "\"sliding_window\":128,\"layer_types\":[\"sliding_attention\",\"mamba\","
                     "\"sliding_attention\",\"full_attention\"]}",
         "3 8 8 64 4", "2 of these layers have the mask window:128"},
        {FOUR_LAYERS "\"sliding_window\":128,\"use_sliding_window\":false}", "4 8 8 64 4",
         "layers 4"},
        {FOUR_LAYERS "\"sliding_window\":128,\"masks\":[]}", "4 8 8 64 4", "layers 4"},
        {FOUR_LAYERS "\"hybrid_override_pattern\":\"M-M*\",\"mamba_num_heads\":2}", "1 8 8 64 4",
         "layers 1"},
        {FOUR_LAYERS "\"layers_block_type\":[\"mamba\",\"moe\",\"mlp\",\"attention\"]}",
         "1 8 8 64 4", "layers 1"},
        {FOUR_LAYERS "\"sliding_window\":128,\"sliding_window_pattern\":4}", "4 8 8 64 4", "3 of"},
        {FOUR_LAYERS "\"full_attention_interval\":2}", "2 8 8 64 4", "layers 2"},
        {"{\"_class_name\":\"WanModel\",\"dim\":1536,\"ffn_dim\":8960,\"in_dim\":16,\"num_heads\":"
         "12,"
         "\"num_layers\":30}",
         "30 12 12 128 4", "layers 30"},
        {"{\"model_type\":\"gpt_bigcode\",\"n_layer\":2,\"n_head\":4,\"n_embd\":128,\"multi_"
         "query\":true}",
         "2 4 1 32 4", "layers 2"},
        {"{\"num_layers\":19,\"num_single_layers\":38,\"num_attention_heads\":24,\"attention_head_"
         "dim\":128}",
         "57 24 24 128 4", "layers 57"},
    };
    const struct plan_model *model = &known.model;
    char shape[64];

    (void)state;
    for (size_t i = 0; i < COUNT(rows); i++) {
        read_model(rows[i][0], EX_OK);
        (void)snprintf(shape, sizeof(shape), "%u %u %u %u %u", model->layers, model->heads,
                       model->heads_kv, model->head_dim, model->element_bytes);
        assert_string_equal(shape, rows[i][1]);
        assert_has(printed, rows[i][2]);
    }
}

static void an_ambiguous_model_is_refused_with_the_cause(void **state)
{
    static const char *const rows[][2] = {
        {"", "no JSON object"},
        {"{}\n{}", "second JSON object begins on line 2"},
        {"{\n\"layers\" 2}", "invalid JSON on line 2"},
        {"{\"layers\":2.5}", "\"layers\" is 2.5"},
        {"{\"head\":8}", "did you mean \"heads\""},
        {"{\"heads\":8,\"kv_heads\":2}", "did you mean \"heads_kv\""},
        {"{\"num_hidden_layers\":32,\"num_attention_heads\":32,\"num_key_value_heads\":8,\"hidden_"
         "size\":4096,\"bandwith\":1e9}",
         "did you mean \"bandwidth\""},
        {"{\"masks\":[{\"layer\":1,\"mask\":\"full\"}]}", "did you mean \"layers\""},
        {"{\"bandwidth\":1e9,\"links\":[{\"nodes\":[0,1],\"rate\":1}]}",
         "needs \"bandwidth\" or \"latency\""},
        {"{\"bandwidth\":\"10G\"}", "\"bandwidth\" is \"10G\", but must be a number"},
        {"{\"model\":{\"layers\":2}}", "none of a model's keys"},
        {"{\"model_type\":\"x\",\"num_hidden_layers\":2}", "needs \"num_hidden_layers\""},
        {"{\"num_hidden_layers\":32,\"num_attention_heads\":32,\"num_key_value_heads\":8,\"hidden_"
         "size\":4096,\"kv_lora_rank\":512}",
         "\"kv_lora_rank\" is not supported"},
        {FOUR_LAYERS "\"mamba_d_state\":16}", "\"mamba_d_state\" is not supported"},
        {FOUR_LAYERS "\"attention_chunk_size\":8192}", "\"attention_chunk_size\" is not supported"},
        {FOUR_LAYERS "\"sparse_attention_config\":{}}", "\"sparse_attention_config\" is not"},
        {FOUR_LAYERS "\"global_head_dim\":512}", "\"global_head_dim\" is not supported"},
        {FOUR_LAYERS "\"block_configs\":[]}", "\"block_configs\" is not supported"},
        {FOUR_LAYERS "\"sliding_window\":128}", "does not say which layers"},
        {FOUR_LAYERS "\"layer_types\":[\"mamba\"]}", "a list of its 4 layers"},
        {FOUR_LAYERS "\"layer_types\":[\"moe\",\"moe\",\"new\",\"attention\"]}",
         "the kind \"new\""},
        {FOUR_LAYERS "\"hybrid_override_pattern\":\"M-M-\"}", "no attention layer"},
    };

    (void)state;
    for (size_t i = 0; i < COUNT(rows); i++) {
        read_model(rows[i][0], EX_DATAERR);
        assert_has(error.cause, rows[i][1]);
    }
}

static void notes_errors_and_json_escape_control_characters(void **state)
{
    (void)state;
    write_file("\x1b[2J", "{\"tokens\":1,\"\\u009b\\u0007\":1}");
    assert_int_equal(plan_batch_read(&batch, &ctl, &error), EX_OK);
    assert_has(printed, "/\\x1b[2J: ignored \"\\u009b\\x07\"\n");
    read_batch("tokens\n\x1b\xc2\x9b\x7f\n", EX_DATAERR);
    error_print(&ctl, &error);
    assert_has(printed, "is \"\\x1b\\u009b\\x7f\"");
    ctl.json = true;
    error_print(&ctl, &error);
    assert_has(printed, "\\u001B\\u009B\\u007f");
}

static void table_cells_stay_text(void **state)
{
    static const struct table_column columns[] = {{"A", 0}, {"B", 0}, {"C", 0}};
    struct table *table = table_new(columns, COUNT(columns));

    (void)state;
    table_row(table);
    table_cell(table, "\x1b\xc2\x9b");
    table_cell(table, "=SUM(A1)");
    table_cell(table, "-1.5 -2");
    write_file("unused", "");
    assert_int_equal(table_print(table, &ctl, &error), EX_OK);
    assert_has(printed, "\n\\x1b\\u009b =SUM(A1) -1.5 -2");
    ctl.format = CTL_CSV;
    assert_int_equal(table_print(table, &ctl, &error), EX_OK);
    assert_has(printed, "\n\\x1b\\u009b,\"'=SUM(A1)\",-1.5 -2\n");
    table_free(table);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, set_up, tear_down)

int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(every_form_of_a_batch_gives_the_same_sequences),
        TEST(an_ambiguous_batch_is_refused_with_line_and_cause),
        TEST(csv_cells_hold_text_counts_and_rectangles),
        TEST(compression_turns_pixels_into_tokens),
        TEST(pixels_taken_as_tokens_draw_warnings),
        TEST(the_assumed_speed_is_named),
        TEST(the_most_blocks_are_accepted),
        TEST(model_files_and_hugging_face_configurations_are_read),
        TEST(an_ambiguous_model_is_refused_with_the_cause),
        TEST(notes_errors_and_json_escape_control_characters),
        TEST(table_cells_stay_text),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
