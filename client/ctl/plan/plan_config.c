#include "client/ctl/plan/plan_config.h"

#include <string.h>

#define OWN_FILE "write a file with \"layers\", \"heads\", \"heads_kv\" and \"head_dim\""

/* A key that contains one of these parts shows attention of a kind that no plan describes. */
static const char *const unsupported[] = {"is_encoder_decoder",
                                          "kv_lora_rank",
                                          "attn_config",
                                          "attention_chunk_size",
                                          "sparse_attention",
                                          "index_topk",
                                          "index_layers",
                                          "block_configs",
                                          "attention_types",
                                          "local_attention",
                                          "local_layer_ids",
                                          "_every_n_layers",
                                          "loop_layer",
                                          "recurrent_layers",
                                          "cross_attention_layers",
                                          "global_head_dim",
                                          "num_global_key_value_heads",
                                          "per_layer_config",
                                          "attention_window",
                                          "swa_num_",
                                          "swa_head_dim",
                                          "heads_per_layer",
                                          NULL};

/* Such a key shows layers without attention. */
static const char *const recurrent[] = {
    "mamba",       "ssm_",         "state_size",  "lru_width",      "block_types",
    "linear_attn", "linear_num_",  "attn_layer_", "attn_type_list", "full_attn_idxs",
    "kda_",        "conv_L_cache", NULL};

bool plan_config_has(const json_t *object, const char *key)
{
    const json_t *value = json_object_get(object, key);

    return value && !json_is_null(value) && !json_is_false(value);
}

static const char *key_with(json_t *config, const char *const *parts)
{
    for (void *at = json_object_iter(config); at; at = json_object_iter_next(config, at)) {
        const char *key = json_object_iter_key(at);

        for (const char *const *part = parts; *part; part++) {
            if (strstr(key, *part) && plan_config_has(config, key)) {
                return key;
            }
        }
    }
    return NULL;
}

static int64_t count_at(struct plan_reader *reader, const json_t *config, const char *key)
{
    const json_t *value = plan_config_has(config, key) ? json_object_get(config, key) : NULL;

    return plan_count(reader, (struct plan_field){key, value}, 1, 1);
}

static struct plan_config read_list(struct plan_reader *reader, const json_t *config,
                                    const char *key, uint32_t count)
{
    const json_t *types = json_object_get(config, key);
    struct plan_config layers = {};

    if (json_array_size(types) != count) {
        plan_refuse(reader, "\"%s\" must be a list of its %u layers", key, count);
    }
    for (size_t i = 0; i < json_array_size(types); i++) {
        const json_t *item = json_array_get(types, i);
        const char *type = json_is_string(item) ? json_string_value(item) : "";

        if (plan_name_is(type, "full_attention attention sliding_attention")) {
            layers.attention++;
            layers.sliding += plan_name_is(type, "sliding_attention");
        } else if (!plan_name_is(type, "linear_attention mamba conv mlp moe")) {
            plan_refuse(reader, "\"%s\" has the kind \"%.48s\", which is not supported: " OWN_FILE,
                        key, type);
        }
    }
    return layers;
}

/* Nemotron-H has a character for each layer, and '*' for attention. */
static uint32_t count_stars(const char *pattern)
{
    uint32_t count = 0;

    for (; *pattern; pattern++) {
        count += *pattern == '*';
    }
    return count;
}

/* Without a list, only the model's code knows which layers have the window. */
static uint32_t count_sliding(struct plan_reader *reader, const json_t *config, uint32_t count)
{
    const char *type = json_string_value(json_object_get(config, "model_type"));

    if (!plan_config_has(config, "sliding_window") ||
        json_is_false(json_object_get(config, "use_sliding_window"))) {
        return 0;
    }
    if (json_is_number(json_object_get(config, "sliding_window_pattern"))) {
        return count - (uint32_t)(count / count_at(reader, config, "sliding_window_pattern"));
    }
    if (type && plan_name_is(type, "gemma2")) {
        return count - count / 2;
    }
    if (!type || !plan_name_is(type, "mistral mixtral phi3 phimoe starcoder2")) {
        plan_refuse(reader, "it does not say which layers have the \"sliding_window\": add "
                            "\"layer_types\" or \"masks\"");
    }
    return count;
}

struct plan_config plan_config_read(struct plan_reader *reader, json_t *config, uint32_t count,
                                    bool has_masks)
{
    const char *list = plan_config_has(config, "layer_types") ? "layer_types" : "layers_block_type";
    const char *pattern = json_string_value(json_object_get(config, "hybrid_override_pattern"));
    const char *key = key_with(config, unsupported);
    struct plan_config layers = {.attention = count};

    if (plan_config_has(config, list)) {
        layers = read_list(reader, config, list, count);
    } else if (pattern) {
        layers.attention = count_stars(pattern);
    } else if (plan_config_has(config, "full_attention_interval")) {
        layers.attention = (uint32_t)(count / count_at(reader, config, "full_attention_interval"));
    } else {
        key = key ? key : key_with(config, recurrent);
    }
    if (key) {
        plan_refuse(reader,
                    "a Hugging Face configuration with \"%.48s\" is not supported: " OWN_FILE, key);
    }
    if (has_masks) {
        layers.sliding = 0;
    } else if (!plan_config_has(config, list)) {
        layers.sliding = count_sliding(reader, config, layers.attention);
    }
    if (layers.attention == 0) {
        plan_refuse(reader, "it has no attention layer");
    }
    if (layers.sliding > 0 && !plan_config_has(config, "sliding_window")) {
        plan_refuse(reader, "its sliding-window layers need \"sliding_window\" or \"masks\"");
    }
    layers.window = layers.sliding > 0 ? count_at(reader, config, "sliding_window") : 0;
    return layers;
}
